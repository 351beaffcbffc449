//! A repository of the Hub: its address, the list of its files, and the commit that they come from.

use std::fs;
use std::path::PathBuf;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use reqwest::StatusCode;
use serde::Deserialize;

use super::http::{Http, MAX_PAGE_BYTES, Refusal, header};
use super::settings::{cache, endpoint};

/// The largest number of files in one list.
const MAX_FILES: usize = 1 << 17;
/// The branch in which the Hub keeps a copy of a data set in Parquet.
pub(super) const PARQUET: &str = "refs/convert/parquet";
/// The characters that would change the meaning of a URL's path.
const IN_PATH: &AsciiSet = &CONTROLS.add(b'%').add(b'?').add(b'#').add(b'\\').add(b' ');

/// A repository at one revision, and a path in it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Repository {
    /// `datasets` or `models`.
    pub kind: &'static str,
    pub name: String,
    pub revision: String,
    pub path: String,
}

/// A file of a repository.
#[derive(Clone, Deserialize)]
pub(super) struct Entry {
    #[serde(rename = "type")]
    kind: String,
    pub path: String,
    #[serde(default)]
    pub size: u64,
    oid: Option<String>,
    lfs: Option<LargeFile>,
}

#[derive(Clone, Deserialize)]
struct LargeFile {
    oid: Option<String>,
}

impl Entry {
    pub fn file(path: String, size: u64) -> Self {
        let kind = "file".to_owned();
        Self {
            kind,
            path,
            size,
            oid: None,
            lfs: None,
        }
    }

    /// Returns the SHA-256 of a large file, or the id in Git of a small one.
    pub fn hash(&self) -> Option<String> {
        let oid = self.lfs.as_ref().map_or(&self.oid, |large| &large.oid);
        oid.clone().filter(|oid| is_hash(oid))
    }
}

/// Returns the rest of `path` below `folder`. The empty path is the top folder.
pub(super) fn below<'a>(folder: &str, path: &'a str) -> Option<&'a str> {
    match folder {
        "" => Some(path),
        _ => path.strip_prefix(folder)?.strip_prefix('/'),
    }
}

/// Returns the folder that a path lies in.
pub(super) fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(folder, _)| folder)
}

pub(super) fn is_commit(revision: &str) -> bool {
    revision.len() == 40 && revision.bytes().all(|byte| byte.is_ascii_hexdigit())
}

pub(super) fn is_hash(text: &str) -> bool {
    [40, 64].contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns whether a name means the same in a URL and in a path, and leads to no other folder.
pub(super) fn is_plain(name: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    !name.is_empty() && !name.starts_with('.') && name.chars().all(allowed)
}

impl Repository {
    /// Reads `hf://datasets/ORG/NAME@REVISION/PATH`, or the same without `datasets/` for a model.
    pub fn parse(url: &str) -> Option<Self> {
        let rest = url.strip_prefix("hf://")?.trim_end_matches('/');
        let (kind, rest) = match rest.strip_prefix("datasets/") {
            Some(rest) => ("datasets", rest),
            None => ("models", rest),
        };
        let (organization, rest) = rest.split_once('/')?;
        let (name, rest) = rest.split_at(rest.find(['@', '/']).unwrap_or(rest.len()));
        let (revision, path) = match rest.strip_prefix('@') {
            // Only these revisions may have slashes that are not written as `%2F`.
            Some(rest) => {
                let parts = if rest.starts_with("refs/convert/") || rest.starts_with("refs/pr/") {
                    3
                } else {
                    1
                };
                let end = rest.match_indices('/').nth(parts - 1);
                rest.split_at(end.map_or(rest.len(), |(at, _)| at))
            }
            None => ("main", rest),
        };
        let revision = match revision {
            "~parquet" => PARQUET.into(),
            _ => percent_decode_str(revision).decode_utf8().ok()?,
        };
        let is_valid = [organization, name]
            .into_iter()
            .chain(revision.split('/'))
            .all(is_plain)
            && path.split('/').all(|part| part != "..");
        is_valid.then(|| Self {
            kind,
            name: format!("{organization}/{name}"),
            revision: revision.into_owned(),
            path: path.trim_start_matches('/').to_owned(),
        })
    }

    /// Reads the address of a repository's page, or of a folder or file on it, as a browser shows it.
    pub fn of_page(url: &str) -> Option<Self> {
        let on = |server: &str| url.strip_prefix(server)?.strip_prefix('/');
        let rest = on(&endpoint())
            .or(on("https://huggingface.co"))
            .or(on("https://hf.co"))?;
        let rest = rest.split(['?', '#']).next()?.trim_end_matches('/');
        let (kind, rest) = rest.split_at(if rest.starts_with("datasets/") {
            "datasets/".len()
        } else {
            0
        });
        let name = match rest.splitn(5, '/').collect::<Vec<_>>()[..] {
            [organization, name] => format!("{organization}/{name}"),
            [organization, name, "tree" | "blob", revision, ref path @ ..] => {
                let path = percent_decode_str(path.first().unwrap_or(&"")).decode_utf8().ok()?;
                format!("{organization}/{name}@{revision}/{path}")
            }
            _ => return None,
        };
        Self::parse(&format!("hf://{kind}{name}"))
    }

    fn prefix(&self) -> &'static str {
        if self.kind == "datasets" { "datasets/" } else { "" }
    }

    /// Returns the revision as one part of a path.
    pub fn escaped_revision(&self) -> String {
        self.revision.replace('/', "%2F")
    }

    /// Returns the URL from which a file is downloaded.
    pub fn url_of(&self, path: &str) -> String {
        let (prefix, revision) = (self.prefix(), self.escaped_revision());
        let path = utf8_percent_encode(path, IN_PATH);
        format!("{}/{prefix}{}/resolve/{revision}/{path}", endpoint(), self.name)
    }

    /// Returns the name of a file of this repository, as an `hf://` URL.
    pub fn name_of(&self, path: &str) -> PathBuf {
        let (prefix, revision) = (self.prefix(), self.escaped_revision());
        PathBuf::from(format!("hf://{prefix}{}@{revision}/{path}", self.name))
    }

    /// Returns the folder in which Hugging Face's tools keep the files of this revision, and its commit.
    pub fn snapshot(&self) -> Option<(PathBuf, String)> {
        let folder = cache()?.join(format!("{}--{}", self.kind, self.name.replace('/', "--")));
        let commit = match is_commit(&self.revision) {
            true => self.revision.clone(),
            false => fs::read_to_string(folder.join("refs").join(&self.revision)).ok()?,
        };
        let commit = Some(commit.trim()).filter(|commit| is_commit(commit))?;
        Some((folder.join("snapshots").join(commit), commit.to_owned()))
    }

    /// Returns the local path of a file of this commit, if Hugging Face's tools have downloaded it.
    pub fn downloaded(&self, path: &str) -> Option<PathBuf> {
        let (folder, _) = self.snapshot().filter(|_| is_commit(&self.revision))?;
        Some(folder.join(path)).filter(|file| file.is_file())
    }

    /// Lists the file at `path`, or the files below it, sorted. The list is empty if there is no such path.
    pub fn files(&self, http: &Http, path: &str) -> Result<Vec<Entry>, Refusal> {
        // The Hub lists only folders. A file costs one request here, however large its folder is.
        let may_be_file = path.rsplit('/').next().is_some_and(|own| own.contains('.'));
        if may_be_file && let Some(size) = self.size_of(http, path)? {
            return Ok(vec![Entry::file(path.to_owned(), size)]);
        }
        let mut all = match self.tree(http, path) {
            Err(refusal) if !path.is_empty() && refusal.has_status(StatusCode::NOT_FOUND) => {
                if !self.has_file(http, path)? {
                    // The repository or its revision may be missing, too.
                    return http.get(&self.api(""), 0).map(|_| Vec::new());
                }
                self.tree(http, parent(path))?
            }
            all => all?,
        };
        all.retain(|entry| entry.path == path || below(path, &entry.path).is_some());
        all.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(all)
    }

    fn api(&self, folder: &str) -> String {
        let slash = if folder.is_empty() { "" } else { "/" };
        let (revision, folder) = (self.escaped_revision(), utf8_percent_encode(folder, IN_PATH));
        let (server, kind, name) = (endpoint(), self.kind, &self.name);
        format!("{server}/api/{kind}/{name}/tree/{revision}{slash}{folder}?recursive=true")
    }

    fn tree(&self, http: &Http, folder: &str) -> Result<Vec<Entry>, Refusal> {
        let (mut all, mut next, mut pages): (Vec<Entry>, _, _) = (Vec::new(), Some(self.api(folder)), 0);
        while let Some(url) = next {
            let page = http.page(&url, MAX_PAGE_BYTES)?;
            let entries: Vec<Entry> = serde_json::from_slice(&page.bytes)
                .map_err(|error| Refusal::Invalid(format!("the list of its files is not valid: {error}")))?;
            let is_inside = |entry: &Entry| entry.path.split('/').all(|part| !["", ".."].contains(&part));
            all.extend(
                entries
                    .into_iter()
                    .filter(|entry| entry.kind == "file" && is_inside(entry)),
            );
            (next, pages) = (page.next, pages + 1);
            if all.len().max(pages) > MAX_FILES {
                let reason = format!("it has more than {MAX_FILES} files; name a folder in it");
                return Err(Refusal::Invalid(reason));
            }
        }
        Ok(all)
    }

    fn has_file(&self, http: &Http, path: &str) -> Result<bool, Refusal> {
        match http.heads(&self.url_of(path)) {
            Err(refusal) if refusal.has_status(StatusCode::NOT_FOUND) => Ok(false),
            heads => heads.map(|_| true),
        }
    }

    /// Returns the size of the file at `path`, or `None` if there is no such file or the Hub does not say.
    fn size_of(&self, http: &Http, path: &str) -> Result<Option<u64>, Refusal> {
        let heads = match http.heads(&self.url_of(path)) {
            Err(refusal) if refusal.has_status(StatusCode::NOT_FOUND) => return Ok(None),
            heads => heads?,
        };
        Ok(heads.iter().find_map(|(status, headers)| {
            let own = || header(headers, "content-length").filter(|size| status.is_success() && *size != "0");
            header(headers, "x-linked-size").or_else(own)?.parse().ok()
        }))
    }

    /// Replaces the revision by the commit that it stands for. `path` is one of the repository's files.
    pub fn pin(&mut self, http: &Http, path: &str) -> Result<(), Refusal> {
        if is_commit(&self.revision) {
            return Ok(());
        }
        let heads = http.heads(&self.url_of(path))?;
        let mut commits = heads.iter().filter_map(|(_, headers)| header(headers, "x-repo-commit"));
        match commits.find(|commit| is_commit(commit)) {
            Some(commit) => commit.clone_into(&mut self.revision),
            None => tracing::warn!(
                "the server names no commit for {}@{}, so the same name may give other files later",
                self.name,
                self.revision
            ),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(found: Option<Repository>) -> Option<String> {
        found.map(|found| format!("{} {} {} {}", found.kind, found.name, found.revision, found.path))
    }

    #[test]
    fn names_of_the_hub_are_read_and_others_are_not() {
        for (url, expected) in [
            ("datasets/a/b", "datasets a/b main "),
            ("datasets/a/b@v1/c/d.parquet", "datasets a/b v1 c/d.parquet"),
            ("datasets/a/b/c@d/*.parquet", "datasets a/b main c@d/*.parquet"),
            (
                "datasets/a/b@refs/convert/parquet/en",
                "datasets a/b refs/convert/parquet en",
            ),
            (
                "datasets/a/b@refs%2Fconvert%2Fparquet/en",
                "datasets a/b refs/convert/parquet en",
            ),
            ("datasets/a/b@~parquet", "datasets a/b refs/convert/parquet "),
            ("a/b@refs/pr/7", "models a/b refs/pr/7 "),
            ("a/b/", "models a/b main "),
        ] {
            assert_eq!(parts(Repository::parse(&format!("hf://{url}"))).unwrap(), expected);
        }
        for wrong in ["datasets/a", "a", "../b", "a/b?c", "a/b@..%2Fc", "a/b@", "a/b/../c"] {
            assert_eq!(Repository::parse(&format!("hf://{wrong}")), None, "{wrong}");
        }
        assert_eq!(Repository::parse("https://a/b"), None);
    }

    #[test]
    fn an_address_from_a_browser_names_the_same_files() {
        let page = |path| parts(Repository::of_page(&format!("https://huggingface.co/{path}")));
        assert_eq!(page("datasets/a/b?row=3").unwrap(), "datasets a/b main ");
        assert_eq!(
            page("datasets/a/b/blob/v1/c/d%20e.txt").unwrap(),
            "datasets a/b v1 c/d e.txt"
        );
        assert_eq!(page("a/b/tree/main").unwrap(), "models a/b main ");
        assert_eq!(page("datasets/a/b/resolve/main/c.txt"), None);
    }
}
