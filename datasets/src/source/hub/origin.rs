//! Finds and fetches the files of a streamed text.
//!
//! A file is known by its hash. If its commit is gone, it is sought on its repository's branches, and in the repositories
//! that the run names as mirrors: first under its old path, and then in the list of all files.

use std::collections::HashMap;
use std::io::{self, Read};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use reqwest::StatusCode;

use super::http::{ATTEMPTS, Http, OUTAGE_ATTEMPTS, Refusal, Undelivered, header};
use super::public::{Listed, at_commit, hash_like, url_of};
use super::ranges::Ranges;
use super::repository::{PARQUET, Repository, is_commit, is_hash};
use super::settings::is_offline;
use super::transfer::{remote, transfer};
use crate::source::file::SourceError;

/// How long the list of a repository's files is used.
const LIST_LIFETIME: Duration = Duration::from_secs(300);

/// The paths of a repository's files by their hashes, with the time of the request.
type List = (Instant, HashMap<String, String>);

/// The servers that have a streamed text. They never get the user's access token. All requests block.
pub struct Origin {
    pub ranges: Ranges,
    /// Judges the URLs of other servers than the user's Hub.
    allows: fn(&str) -> bool,
    mirrors: Mutex<Vec<Repository>>,
    /// The URLs of files that have moved, by their names.
    moved: Mutex<HashMap<String, String>>,
    lists: Mutex<HashMap<PathBuf, List>>,
}

struct Location {
    url: String,
    /// The hash that the Hub names.
    hash: Option<String>,
}

impl Origin {
    pub fn new(ranges: Ranges, allows: fn(&str) -> bool) -> Self {
        Self {
            ranges,
            allows,
            mirrors: Mutex::default(),
            moved: Mutex::default(),
            lists: Mutex::default(),
        }
    }

    /// Returns whether a mirror's URL is the page of a data set on the Hub, which has source files instead of blocks.
    pub fn is_repository(url: &str) -> bool {
        repository_at(url).is_some()
    }

    /// Replaces the other repositories in which files are sought. Ignores mirrors with blocks.
    pub fn use_mirrors(&self, urls: &[String]) {
        *lock(&self.mirrors) = urls.iter().filter_map(|url| repository_at(url)).collect();
    }

    /// Returns the URL that a file had when it was listed.
    pub fn url(&self, file: &Listed) -> Result<String, SourceError> {
        url_of(&file.name, self.allows)
    }

    /// Returns whether the Hub gives a file to everybody.
    pub fn is_public(&self, file: &Listed) -> bool {
        // A mirror may redirect every request, so only delivered bytes count.
        let delivers = |url: String| self.ranges.get(&url, 0..1).is_ok();
        !is_offline()
            && self.ranges.pause().is_zero()
            && at_commit(&file.name).is_some()
            && self.url(file).is_ok_and(delivers)
    }

    /// Begins to download a range of a file, at first only up to `likely_end`. The caller must check what the bytes give.
    pub fn open(&self, file: &Listed, range: Range<u64>, likely_end: u64) -> io::Result<Box<dyn Read + '_>> {
        let moved = lock(&self.moved).get(&file.name).cloned();
        let url = moved.map_or_else(|| self.url(file), Ok).map_err(io::Error::other)?;
        let elsewhere = |failure: Undelivered| {
            let Some(at) = at_commit(&file.name).filter(|_| !failure.is_passing) else {
                return Err(failure);
            };
            lock(&self.moved).remove(&file.name);
            let found = self
                .ranges
                .http(0)
                .and_then(|http| self.seek(&http, &at, file.hash.as_deref()));
            let found = found
                .map_err(|refusal| self.ranges.undelivered(&refusal))?
                .ok_or(failure)?;
            lock(&self.moved).insert(file.name.clone(), found.url.clone());
            self.ranges.open(&found.url, range.clone(), likely_end)
        };
        let download = self.ranges.open(&url, range.clone(), likely_end).or_else(elsewhere);
        Ok(Box::new(download.map_err(io::Error::other)?))
    }

    /// Returns up to `len` bytes from the byte `from` on. Waits while the server is busy.
    pub(crate) fn part(&self, file: &Listed, from: u64, len: u64) -> Result<Vec<u8>, SourceError> {
        let (http, found) = self.connect(file, ATTEMPTS)?;
        let part = http
            .part(&found.url, from, len)
            .map_err(|refusal| refused(file, &refusal))?;
        part.ok_or_else(|| remote(&file.name, "its server does not support range requests"))
    }

    /// Downloads a whole file, or links to its copy in the cache of Hugging Face's tools. Checks its hash if that is known.
    pub(crate) fn download(&self, file: &Listed, to: &Path) -> Result<(), SourceError> {
        let (mut http, found) = self.connect(file, OUTAGE_ATTEMPTS)?;
        let expected = file.hash.as_ref().or(found.hash.as_ref());
        // The Hub has just named this hash to a request without a login, so such a copy is public.
        let is_public = |copy: &PathBuf| {
            found.hash.as_ref() == expected
                && expected.is_some_and(|hash| hash_like(hash, copy).is_ok_and(|own| own == *hash))
        };
        if let Some(copy) = file.cached().filter(is_public)
            && copy
                .canonicalize()
                .and_then(|copy| std::os::unix::fs::symlink(copy, to))
                .is_ok()
        {
            return Ok(());
        }
        for _ in 0..ATTEMPTS {
            transfer(
                &mut http,
                Path::new(&file.name),
                &found.url,
                0,
                file.bytes..=file.bytes,
                to,
            )?;
            let Some(expected) = expected else { return Ok(()) };
            if hash_like(expected, to).map_err(|error| SourceError::io(to, error))? == *expected {
                return Ok(());
            }
        }
        Err(remote(
            &file.name,
            "it arrives with another hash than the Hub names: try again later",
        ))
    }

    /// Returns whether a file is deleted or blocked everywhere, or `None` if a server gives no clear answer.
    pub(crate) fn is_gone(&self, file: &Listed) -> Option<bool> {
        let http = self.ranges.http(ATTEMPTS).ok()?;
        let found = self.locate(&http, file, self.url(file).ok()?);
        match found.and_then(|found| http.get(&found.url, 0)) {
            Ok(_) => Some(false),
            // The whole repository is withdrawn, and the members may yet name another.
            Err(refusal) if refusal.has_status(StatusCode::UNAUTHORIZED) && lock(&self.mirrors).is_empty() => None,
            Err(refusal) => is_absent(&refusal).then_some(true),
        }
    }

    fn connect(&self, file: &Listed, retries: u32) -> Result<(Http, Location), SourceError> {
        let refused = |refusal| refused(file, &refusal);
        let http = self.ranges.http(retries).map_err(refused)?;
        let found = self.locate(&http, file, self.url(file)?).map_err(refused)?;
        Ok((http, found))
    }

    /// Returns a place that has the very file which was listed at `url`.
    fn locate(&self, http: &Http, file: &Listed, url: String) -> Result<Location, Refusal> {
        let Some(at) = at_commit(&file.name) else {
            return Ok(Location { url, hash: None });
        };
        match (ask(http, &at, &at.path), &file.hash) {
            (Err(refusal), Some(hash)) if is_absent(&refusal) => self.seek(http, &at, Some(hash))?.ok_or(refusal),
            (found, _) => found,
        }
    }

    /// Seeks a file that has left the place `old`. Without a hash, takes any file with its path.
    fn seek(&self, http: &Http, old: &Repository, hash: Option<&str>) -> Result<Option<Location>, Refusal> {
        let branch = |name: &str| Repository {
            revision: name.to_owned(),
            path: String::new(),
            ..old.clone()
        };
        let mut places = lock(&self.mirrors).clone();
        places.extend(["main", PARQUET].map(branch));
        for place in &places {
            match ask(http, place, &old.path) {
                Ok(found) if hash.is_none() || found.hash.as_deref() == hash => return Ok(Some(found)),
                Err(refusal) if !is_absent(&refusal) => return Err(refusal),
                _ => {}
            }
        }
        let Some(hash) = hash else { return Ok(None) };
        for place in &places {
            if let Some(path) = self.path_in(http, place, hash)? {
                return ask(http, place, &path).map(Some);
            }
        }
        Ok(None)
    }

    fn path_in(&self, http: &Http, place: &Repository, hash: &str) -> Result<Option<String>, Refusal> {
        let mut lists = lock(&self.lists);
        lists.retain(|_, (asked, _)| asked.elapsed() < LIST_LIFETIME);
        let name = place.name_of(&place.path);
        if let Some((_, paths)) = lists.get(&name) {
            return Ok(paths.get(hash).cloned());
        }
        let entries = match place.files(http, &place.path) {
            Err(refusal) if refusal.is_passing() => return Err(refusal),
            entries => entries.unwrap_or_default(),
        };
        let paths: HashMap<_, _> = entries
            .into_iter()
            .filter_map(|one| Some((one.hash()?, one.path)))
            .collect();
        let path = paths.get(hash).cloned();
        lists.insert(name, (Instant::now(), paths));
        Ok(path)
    }
}

/// Asks the Hub for a file's hash, and for a URL that outlasts later commits to its branch.
fn ask(http: &Http, place: &Repository, path: &str) -> Result<Location, Refusal> {
    let heads = http.heads(&place.url_of(path))?;
    let named = |name| heads.iter().find_map(|(_, headers)| header(headers, name));
    let commit = named("x-repo-commit").filter(|commit| is_commit(commit) && !is_commit(&place.revision));
    let pinned = Repository {
        revision: commit.unwrap_or(&place.revision).to_owned(),
        ..place.clone()
    };
    let hash = named("x-linked-etag").map(|tag| tag.trim_matches('"').to_owned());
    Ok(Location {
        url: pinned.url_of(path),
        hash: hash.filter(|hash| is_hash(hash)),
    })
}

fn repository_at(url: &str) -> Option<Repository> {
    Repository::of_page(url).filter(|found| found.kind == "datasets")
}

fn is_absent(refusal: &Refusal) -> bool {
    let is_refused = |status: StatusCode| [401, 403, 404, 410, 451].contains(&status.as_u16());
    matches!(refusal, Refusal::Status { status, .. } if is_refused(*status)) && !refusal.is_passing()
}

fn refused(file: &Listed, refusal: &Refusal) -> SourceError {
    let is_closed = refusal.has_status(StatusCode::UNAUTHORIZED) || refusal.has_status(StatusCode::FORBIDDEN);
    if is_closed && !refusal.is_passing() {
        return remote(&file.name, "it is not open to everybody");
    }
    remote(&file.name, refusal.explain(&file.name))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
