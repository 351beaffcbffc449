//! A model at one commit of the Hub, as a run names it to its members.
//!
//! A stranger may have written the name. So it holds no server, and no character that could lead out of a repository or
//! a cache. Requests go to the user's own Hub.

use std::fmt;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use reqwest::StatusCode;

use super::http::{Http, Refusal, Undelivered};
use super::model::in_cache;
use super::repository::{Repository, is_commit, is_plain};
use super::settings;

/// Timeout for a connection, and for each part of an answer. It is short, because the caller has another source.
const PATIENCE: Duration = Duration::from_secs(10);
/// The longest address, in bytes.
const MAX_ADDRESS: usize = 512;

/// The folder `hf://ORG/NAME@COMMIT/PATH` of a model on the Hub.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pinned(Repository);

impl Pinned {
    /// Reads an address. Returns `None` unless it names a commit, and all its parts are plain names.
    pub fn parse(address: &str) -> Option<Self> {
        let found = Repository::parse(address).filter(|_| address.len() <= MAX_ADDRESS)?;
        // Both caches write `--` for the slash, and the Hub allows it in no name.
        let is_model = found.kind == "models" && !found.name.contains("--") && !found.name.contains("-/");
        let is_inside = found.path.is_empty() || found.path.split('/').all(is_plain);
        (is_model && is_inside && is_commit(&found.revision)).then_some(Self(found))
    }

    /// Returns the address of a folder in Murmur's `cache`, or in that of Hugging Face's tools.
    pub fn of_folder(folder: &Path, cache: &Path) -> Option<Self> {
        let below = |root: &Path| folder.strip_prefix(root).ok()?.to_str();
        let theirs = || {
            let rest = below(&settings::cache()?)?.strip_prefix("models--")?;
            Some(rest.replacen("/snapshots/", "@", 1))
        };
        let name = below(cache).map(str::to_owned).or_else(theirs)?;
        Self::parse(&format!("hf://{}", name.replacen("--", "/", 1)))
    }

    /// Returns whether a file of this name can be requested, and stored in a folder.
    pub fn is_file_name(name: &str) -> bool {
        name.len() <= 128 && is_plain(name)
    }

    /// Returns whether the user forbids requests to the Hub.
    pub fn is_offline() -> bool {
        settings::is_offline()
    }

    /// Returns `ORG/NAME`.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Returns the commit, if the model is the whole repository and not a folder in it.
    pub fn whole_commit(&self) -> Option<&str> {
        self.0.path.is_empty().then_some(&self.0.revision)
    }

    /// Returns the path of a file in Murmur's `cache`, where it may be missing.
    pub fn cached(&self, file: &str, cache: &Path) -> PathBuf {
        in_cache(cache, &self.0, "").join(self.path_of(file))
    }

    /// Returns the path of a file, if Hugging Face's tools have downloaded it.
    pub fn downloaded(&self, file: &str) -> Option<PathBuf> {
        self.0.downloaded(&self.path_of(file))
    }

    /// Requests a file of `len` bytes once, from the byte `from` on. Returns the byte with which the answer begins, which
    /// is 0 if the server cannot continue, and the bytes up to `len`.
    ///
    /// # Errors
    /// The Hub cannot be reached, refuses, or has a file of another length.
    pub fn request(&self, file: &str, from: u64, len: u64) -> Result<(u64, impl Read + use<>), Undelivered> {
        let ask = || {
            let mut http = Http::with_patience(PATIENCE)?;
            http.retries = 0;
            let answer = http.get(&self.0.url_of(&self.path_of(file)), from)?;
            let first = from * u64::from(answer.status() == StatusCode::PARTIAL_CONTENT);
            let rest = len.saturating_sub(first);
            match answer.content_length() {
                Some(found) if found != rest => Err(Refusal::Invalid(format!("its {file} has another length"))),
                _ => Ok((first, answer.take(rest))),
            }
        };
        ask().map_err(|refusal| Undelivered {
            reason: refusal.explain(self.name()),
            is_passing: refusal.is_passing(),
        })
    }

    fn path_of(&self, file: &str) -> String {
        match self.0.path.as_str() {
            "" => file.to_owned(),
            folder => format!("{folder}/{file}"),
        }
    }
}

impl fmt::Display for Pinned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let address = self.0.name_of(&self.0.path);
        f.write_str(address.to_string_lossy().trim_end_matches('/'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMMIT: &str = "89abcdef0123456789abcdef0123456789abcdef";

    #[test]
    fn a_strangers_address_names_only_a_folder_of_a_commit() {
        let parse = |address: &str| Pinned::parse(&address.replace('#', COMMIT));
        for (address, folder) in [("hf://a/b@#", "a--b@#"), ("hf://a/b.c@#/q/r", "a--b.c@#/q/r")] {
            let (pinned, cache) = (parse(address).unwrap(), Path::new("/cache"));
            let folder = cache.join(folder.replace('#', COMMIT));
            assert_eq!(pinned.to_string(), address.replace('#', COMMIT));
            assert_eq!(pinned.cached("f", cache), folder.join("f"));
            assert_eq!(Pinned::of_folder(&folder, cache), Some(pinned));
        }
        let long = format!("hf://a/b@#/{}", "x".repeat(MAX_ADDRESS));
        for wrong in [
            "hf://a/b",
            "hf://a/b@main",
            "https://huggingface.co/a/b/tree/#",
            "hf://datasets/a/b@#",
            "hf://a--b/c@#",
            "hf://a-/b@#",
            "hf://../b@#",
            "hf://a/b@#/../c",
            "hf://a/b@#/%2e%2e",
            "hf://a/b@#/c?d",
            "hf://a/b@#/c\\d",
            &long,
        ] {
            assert_eq!(parse(wrong), None, "{wrong}");
        }
    }
}
