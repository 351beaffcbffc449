//! The names and hashes of the files that a run names to its members. A stranger may have written them.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};

use ring::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY, SHA256};
use serde::{Deserialize, Serialize};

use super::http::{Http, Refusal};
use super::repository::{Repository, below, is_commit, parent};
use super::settings::is_offline;
use super::transfer::remote;
use crate::source::file::SourceError;

/// A remote file, as its server lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Listed {
    pub name: String,
    pub bytes: u64,
    /// The Hub's hash of the content. Runs of protocol 18 have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash: Option<String>,
}

impl Listed {
    /// Returns the path of the file if Hugging Face's tools have downloaded it. It may be private.
    pub fn cached(&self) -> Option<PathBuf> {
        let file = at_commit(&self.name)?;
        file.downloaded(&file.path)
    }
}

/// Returns the URL of a file on the user's own Hub, or on a web server that `allows` accepts.
pub(super) fn url_of(name: &str, allows: fn(&str) -> bool) -> Result<String, SourceError> {
    match at_commit(name) {
        Some(_) if is_offline() => Err(remote(name, Refusal::Offline.explain(name))),
        Some(file) => Ok(file.url_of(&file.path)),
        // A backslash ends the host for the client, but `allows` may read on.
        None if name.starts_with("http") && !name.contains('\\') && allows(name) => Ok(name.to_owned()),
        None => Err(remote(
            name,
            "members fetch only from a commit on the Hub, or from a public https server",
        )),
    }
}

pub(super) fn at_commit(name: &str) -> Option<Repository> {
    Repository::parse(name).filter(|file| file.kind == "datasets" && is_commit(&file.revision))
}

/// Returns whether the name of a file fixes its content.
pub(crate) fn is_pinned(name: &str) -> bool {
    at_commit(name).is_some()
}

/// Gives files at a commit the hashes that the Hub lists.
pub(crate) fn add_hashes(mut files: Vec<&mut Listed>) -> Result<(), SourceError> {
    // For each commit, the deepest folder that has all its files.
    let mut folders = BTreeMap::new();
    for file in files.iter().filter_map(|file| at_commit(&file.name)) {
        let folder = folders.entry(file.name_of("")).or_insert_with(|| file.clone());
        while below(&folder.path, &file.path).is_none() {
            folder.path = parent(&folder.path).to_owned();
        }
    }
    let mut hashes = HashMap::new();
    for folder in folders.values() {
        match Http::new().and_then(|http| folder.files(&http, &folder.path)) {
            Ok(entries) => hashes.extend(entries.iter().map(|one| (folder.name_of(&one.path), one.hash()))),
            Err(refusal) if refusal.is_passing() => return Err(remote(&folder.name, refusal.explain(&folder.name))),
            Err(refusal) => tracing::warn!(
                "the Hub lists no hashes for {}, so the run can read further files only while their commit exists: {}",
                folder.name,
                refusal.explain(&folder.name)
            ),
        }
    }
    for file in &mut files {
        file.hash = hashes.get(Path::new(&file.name)).cloned().flatten();
    }
    Ok(())
}

/// Hashes a file in the way of the Hub's `tag`: a large file has its SHA-256, and a small one its id in Git.
pub(super) fn hash_like(tag: &str, path: &Path) -> io::Result<String> {
    let (mut file, mut hasher) = (BufReader::new(File::open(path)?), Context::new(&SHA256));
    if tag.len() == 40 {
        hasher = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
        hasher.update(format!("blob {}\0", path.metadata()?.len()).as_bytes());
    }
    while !file.fill_buf()?.is_empty() {
        hasher.update(file.buffer());
        file.consume(file.buffer().len());
    }
    Ok(hasher
        .finish()
        .as_ref()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_has_the_hashes_of_git_and_of_sha256sum() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "hello\n").unwrap();
        for tag in [
            "ce013625030ba8dba906f756967f9e9ca394464a",
            "5891b5b522d5df086d0ff0b110fbd9d21bb4fc7163af34d08286a2e846f6be03",
        ] {
            assert_eq!(hash_like(tag, file.path()).unwrap(), tag);
        }
    }

    #[test]
    fn a_strangers_name_needs_a_commit_of_a_data_set_or_an_allowed_server() {
        let url = |name: &str| url_of(&name.replace('#', &"8".repeat(40)), |url| url.contains("allowed"));
        assert!(url("https://allowed.example/a").is_ok());
        for wrong in [
            "hf://datasets/a/b/c",
            "hf://datasets/a/b@#/../c",
            "hf://a/b@#/c",
            "s3://allowed/a",
            "https://other.example\\.allowed.example/a",
            "https://other.example/a",
        ] {
            assert!(url(wrong).is_err(), "{wrong}");
        }
    }
}
