//! Lists and downloads files from web servers, S3 and the Hugging Face Hub.
//!
//! | name | files |
//! |---|---|
//! | `hf://datasets/ORG/NAME` | the training part of a data set, in one of its formats |
//! | `hf://datasets/ORG/NAME@REVISION/PATH` | the file or folder at this path, in this branch or commit |
//! | `https://…` | one file |
//! | `s3://BUCKET/PATH` | the file or folder at this path; see [`s3`] |
//!
//! The environment variables of Hugging Face's tools work here, too: `HF_ENDPOINT` (another server), `HF_TOKEN`,
//! `HF_HOME` and `HF_HUB_CACHE`. Files that these tools have downloaded are not fetched again. The name of each listed
//! file contains the commit, so it still means the same file after the data set has changed.

use std::env;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::thread;
use std::time::Duration;

use reqwest::StatusCode;
use reqwest::blocking::{Client, RequestBuilder, Response};
use reqwest::header::{AUTHORIZATION, LINK, RANGE, RETRY_AFTER};
use reqwest::redirect::Policy;
use serde::Deserialize;

use super::file::{Found, Place, SourceError, SourceFile, extension};
use super::s3;

/// Timeout for a connection, and for each part of an answer.
const PATIENCE: Duration = Duration::from_secs(30);
/// Number of attempts in a row that may fail before a download is given up.
const ATTEMPTS: u32 = 5;
/// The longest pause between two attempts.
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// The largest number of files that a repository may have.
const MAX_FILES: usize = 1 << 17;
/// The largest size of one page of a list of files, in bytes.
const MAX_PAGE_BYTES: u64 = 64 << 20;
const BUFFER: usize = 1 << 20;

/// The formats of a data set, best first. Many repositories have the same texts in several formats, so only the files
/// in the best one are read.
const FORMATS: [&[&str]; 8] = [
    &["parquet"],
    &["arrow"],
    &["jsonl", "ndjson"],
    &["json"],
    &["csv", "tsv"],
    &["mds", "tar"],
    &["txt"],
    &["md", "rst"],
];

/// Returns the source as a URL, if it is one.
pub fn url(source: &Path) -> Option<&str> {
    source.to_str().filter(|source| source.contains("://"))
}

/// Chooses the library that encrypts connections, for the whole process. Later calls change nothing.
pub fn prepare_tls() {
    static PROVIDER: Once = Once::new();
    PROVIDER.call_once(|| {
        // Fails only if the process has already chosen another library, which serves as well.
        let _ = rustls::crypto::ring::default_provider().install_default();
    });
}

/// A repository of the Hub at one revision, and a path in it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Repository {
    /// `datasets` or `models`.
    kind: &'static str,
    name: String,
    revision: String,
    path: String,
}

/// A file of a repository, as the Hub lists it.
#[derive(Deserialize)]
struct Entry {
    #[serde(rename = "type")]
    kind: String,
    path: String,
    #[serde(default)]
    size: u64,
}

impl Repository {
    /// Reads `hf://datasets/ORG/NAME@REVISION/PATH`, or `hf://ORG/NAME` for a model.
    fn parse(url: &str) -> Option<Self> {
        let rest = url.strip_prefix("hf://")?.trim_end_matches('/');
        let (kind, rest) = match rest.strip_prefix("datasets/") {
            Some(rest) => ("datasets", rest),
            None => ("models", rest),
        };
        let mut parts = rest.splitn(3, '/');
        let (organization, name) = (parts.next()?, parts.next()?);
        let (name, revision) = name.split_once('@').unwrap_or((name, "main"));
        let is_plain = |part: &str| {
            let allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
            !part.is_empty() && !part.starts_with('.') && part.chars().all(allowed)
        };
        [organization, name, revision].into_iter().all(is_plain).then(|| Self {
            kind,
            name: format!("{organization}/{name}"),
            revision: revision.to_owned(),
            path: parts.next().unwrap_or_default().to_owned(),
        })
    }

    fn api(&self) -> String {
        format!(
            "{}/api/{}/{}/tree/{}?recursive=true",
            endpoint(),
            self.kind,
            self.name,
            self.revision
        )
    }

    fn download(&self, path: &str) -> String {
        let kind = if self.kind == "datasets" { "datasets/" } else { "" };
        // Only these characters would change the meaning of a URL's path.
        let path = path.replace('%', "%25").replace('?', "%3F").replace('#', "%23");
        format!("{}/{kind}{}/resolve/{}/{path}", endpoint(), self.name, self.revision)
    }

    /// Returns the name of a file of this repository, as an `hf://` URL.
    fn name_of(&self, path: &str) -> PathBuf {
        let kind = if self.kind == "datasets" { "datasets/" } else { "" };
        PathBuf::from(format!("hf://{kind}{}@{}/{path}", self.name, self.revision))
    }

    /// Returns the local path of a file, if Hugging Face's tools have downloaded it.
    fn downloaded(&self, path: &str) -> Option<PathBuf> {
        let cache = env::var_os("HF_HUB_CACHE")
            .map(PathBuf::from)
            .or_else(|| Some(home()?.join("hub")))?;
        let folder = format!("{}--{}", self.kind, self.name.replace('/', "--"));
        let file = cache.join(folder).join("snapshots").join(&self.revision).join(path);
        file.is_file().then_some(file)
    }

    /// Lists the repository's files below `path`, and replaces `revision` by the commit that it stands for.
    fn files(&mut self, client: &Client) -> Result<Vec<Entry>, SourceError> {
        let shown = PathBuf::from(format!(
            "hf://{}{}",
            if self.kind == "datasets" { "datasets/" } else { "" },
            self.name
        ));
        let failed = |reason: String| remote(&shown, reason);
        let (mut all, mut next): (Vec<Entry>, _) = (Vec::new(), Some(self.api()));
        let mut pages = 0;
        while let Some(page) = next {
            pages += 1;
            let answer = get_patiently(client, &page, 0).map_err(|reason| failed(reason.explain(&self.name)))?;
            next = next_page(&answer);
            let text = page_text(answer).map_err(failed)?;
            let page: Vec<Entry> = serde_json::from_str(&text)
                .map_err(|error| failed(format!("the list of its files is not valid: {error}")))?;
            all.extend(page.into_iter().filter(|entry| entry.kind == "file"));
            if all.len().max(pages) > MAX_FILES {
                return Err(failed(format!(
                    "it has more than {MAX_FILES} files; name a folder in it"
                )));
            }
        }
        let is_below = |entry: &Entry| {
            let rest = entry.path.strip_prefix(&self.path);
            rest.is_some_and(|rest| self.path.is_empty() || rest.is_empty() || rest.starts_with('/'))
        };
        all.retain(is_below);
        all.sort_by(|a, b| a.path.cmp(&b.path));
        if let Some(first) = all.first() {
            self.revision = commit(&self.download(&first.path)).unwrap_or(self.revision.clone());
        }
        Ok(all)
    }
}

/// Adds to `found` the files that a URL names.
pub(super) fn list(url: &str, found: &mut Found) -> Result<(), SourceError> {
    let name = PathBuf::from(url);
    if url.starts_with("https://") || url.starts_with("http://") {
        let end = url.find(['?', '#']).unwrap_or(url.len());
        found.files.push(SourceFile {
            name: PathBuf::from(&url[..end]),
            bytes: None,
            place: Place::There(url.to_owned()),
        });
        return Ok(());
    }
    if let Some(rest) = url.strip_prefix(s3::SCHEME) {
        let client = client(&name)?;
        let fetch = |page: &str| page_text(get_patiently(&client, page, 0).map_err(|reason| reason.explain(url))?);
        return s3::list(rest, found, fetch).map_err(|reason| remote(&name, reason));
    }
    let expected = "expected hf://datasets/ORGANIZATION/NAME, s3://BUCKET/PATH, or https:// and the address of a file";
    let repository = Repository::parse(url).filter(|repository| repository.kind == "datasets");
    let mut repository = repository.ok_or_else(|| remote(&name, expected.to_owned()))?;
    let files = repository.files(&client(&name)?)?;
    let is_named = files.len() == 1 && files[0].path == repository.path;
    let formats = FORMATS
        .iter()
        .find(|formats| files.iter().any(|file| is_in(file, formats)));
    let has_training_part = files
        .iter()
        .any(|file| is_in(file, formats.unwrap_or(&FORMATS[0])) && is_for_training(file));
    let before = found.files.len();
    for file in files {
        if !is_named && !formats.is_some_and(|formats| is_in(&file, formats)) {
            found.skipped.add("in other formats");
        } else if !is_named && has_training_part && !is_for_training(&file) {
            found.skipped.add("for tests");
        } else {
            let place = match repository.downloaded(&file.path) {
                Some(path) => Place::Here(path),
                None => Place::There(repository.download(&file.path)),
            };
            found.files.push(SourceFile {
                name: repository.name_of(&file.path),
                bytes: Some(file.size),
                place,
            });
        }
    }
    match found.files.len() > before {
        true => Ok(()),
        false => Err(remote(&name, "there is no text that Murmur can read".to_owned())),
    }
}

fn is_in(file: &Entry, formats: &[&str]) -> bool {
    formats.contains(&extension(Path::new(&file.path)).as_str())
}

/// Returns whether a path names the training part, as in `data/train-00000-of-00010.parquet`.
fn is_for_training(file: &Entry) -> bool {
    file.path
        .split(|c: char| !c.is_ascii_alphanumeric())
        .any(|word| word == "train")
}

/// Returns a folder with the files of a model on the Hub (`ORG/NAME` or `hf://ORG/NAME`). `wanted` selects the files by
/// name. Those that are not in the folder `cache` yet are downloaded to it.
pub fn model(name: &str, wanted: impl Fn(&str) -> bool, cache: &Path) -> Result<PathBuf, SourceError> {
    let url = format!("hf://{}", name.strip_prefix("hf://").unwrap_or(name));
    let shown = PathBuf::from(&url);
    let repository = Repository::parse(&url).filter(|repository| repository.kind == "models");
    let mut repository = repository.ok_or_else(|| remote(&shown, "expected hf://ORGANIZATION/NAME".to_owned()))?;
    let client = client(&shown)?;
    let mut files = repository.files(&client)?;
    files.retain(|file| !file.path.contains('/') && wanted(&file.path));
    if files.is_empty() {
        return Err(remote(&shown, "it has none of the files that are needed".to_owned()));
    }
    let folder = cache.join(format!(
        "{}@{}",
        repository.name.replace('/', "--"),
        repository.revision
    ));
    fs::create_dir_all(&folder).map_err(|error| SourceError::io(&folder, error))?;
    for file in files {
        let path = folder.join(&file.path);
        if fs::metadata(&path).is_ok_and(|found| found.len() == file.size) {
            continue;
        }
        let part = folder.join(format!("{}.part", file.path));
        match repository.downloaded(&file.path) {
            Some(own) => fs::copy(own, &part)
                .map(drop)
                .map_err(|error| SourceError::io(&part, error))?,
            None => download(
                &repository.name_of(&file.path),
                &repository.download(&file.path),
                file.size,
                &part,
            )?,
        }
        fs::rename(&part, &path).map_err(|error| SourceError::io(&path, error))?;
    }
    Ok(folder)
}

/// Downloads `url` to the file `to`. Messages call the file `name`. More than `limit` bytes are an error. If a
/// connection breaks off, the next connection continues at the first missing byte.
pub fn download(name: &Path, url: &str, limit: u64, to: &Path) -> Result<(), SourceError> {
    let client = client(name)?;
    let mut file = File::create(to).map_err(|error| SourceError::io(to, error))?;
    let (mut received, mut furthest, mut attempts) = (0, 0, 0);
    let mut buffer = vec![0; BUFFER];
    loop {
        attempts += 1;
        let reason = match get_patiently(&client, url, received) {
            // The connection broke off after the last byte, so the file is complete.
            Err(Refusal::Status(StatusCode::RANGE_NOT_SATISFIABLE, _)) if received > 0 => return Ok(()),
            Err(refusal) => return Err(remote(name, refusal.explain(&name.display().to_string()))),
            Ok(mut answer) => {
                if received > 0 && answer.status() != StatusCode::PARTIAL_CONTENT {
                    // The server does not continue, but sends the whole file again.
                    file = File::create(to).map_err(|error| SourceError::io(to, error))?;
                    received = 0;
                }
                loop {
                    match answer.read(&mut buffer) {
                        Ok(0) => return Ok(()),
                        Ok(count) => {
                            file.write_all(&buffer[..count])
                                .map_err(|error| SourceError::io(to, error))?;
                            received += count as u64;
                            if received > furthest {
                                (furthest, attempts) = (received, 0);
                            }
                            if received > limit {
                                return Err(remote(
                                    name,
                                    format!("expected {limit} bytes, and the server sends more"),
                                ));
                            }
                        }
                        Err(error) => break error.to_string(),
                    }
                }
            }
        };
        if attempts > ATTEMPTS {
            return Err(remote(
                name,
                format!("the download breaks off again and again: {reason}"),
            ));
        }
        tracing::debug!(url, reason, received, "a download goes on");
    }
}

fn remote(name: &Path, reason: String) -> SourceError {
    SourceError::Remote {
        name: name.display().to_string(),
        reason,
    }
}

fn endpoint() -> String {
    let given = env::var("HF_ENDPOINT").ok().filter(|given| !given.is_empty());
    given.map_or("https://huggingface.co".to_owned(), |given| {
        given.trim_end_matches('/').to_owned()
    })
}

/// Returns the folder in which Hugging Face's tools keep their files.
fn home() -> Option<PathBuf> {
    let own = || Some(env::home_dir()?.join(".cache/huggingface"));
    env::var_os("HF_HOME").map(PathBuf::from).or_else(own)
}

fn token() -> Option<String> {
    let stored = || fs::read_to_string(home()?.join("token")).ok();
    let token = env::var("HF_TOKEN").ok().or_else(stored)?;
    Some(token.trim().to_owned()).filter(|token| !token.is_empty())
}

fn client(name: &Path) -> Result<Client, SourceError> {
    prepare_tls();
    let client = Client::builder().connect_timeout(PATIENCE).timeout(PATIENCE).build();
    client.map_err(|error| remote(name, format!("cannot prepare downloads: {error}")))
}

/// Why a request failed.
enum Refusal {
    /// The server answered with an error. The number is how many seconds the server asks to wait.
    Status(StatusCode, Option<u64>),
    Network(String),
}

impl Refusal {
    fn is_passing(&self) -> bool {
        match self {
            Self::Status(status, _) => status.is_server_error() || *status == StatusCode::TOO_MANY_REQUESTS,
            Self::Network(_) => true,
        }
    }

    fn pause(&self, attempt: u32) -> Duration {
        let asked = match self {
            Self::Status(_, Some(secs)) => Duration::from_secs(*secs),
            _ => Duration::from_millis(500) * 2_u32.pow(attempt.min(7)),
        };
        asked.min(MAX_PAUSE)
    }

    fn explain(&self, name: &str) -> String {
        match self {
            Self::Status(status, _) if name.starts_with(s3::SCHEME) && (300..=403).contains(&status.as_u16()) => {
                format!("the server answers {status}: {}", s3::ADVICE)
            }
            Self::Status(StatusCode::PRECONDITION_FAILED, _) => "it has changed meanwhile: start again".to_owned(),
            Self::Status(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _) => format!(
                "{name} does not exist, or is open only to those who have accepted its terms: accept them on its page, then set HF_TOKEN"
            ),
            Self::Status(StatusCode::NOT_FOUND, _) => format!("there is no {name}: check the name"),
            Self::Status(status, _) => format!("the server answers {status}"),
            Self::Network(reason) => format!("no connection: {reason}"),
        }
    }
}

/// Adds the user's access token to a request to the Hub. Other servers never get the token, not even one that the Hub
/// redirects to.
fn authorized(request: RequestBuilder, url: &str) -> RequestBuilder {
    match token().filter(|_| is_below(url, &endpoint())) {
        Some(token) => request.header(AUTHORIZATION, format!("Bearer {token}")),
        None => request,
    }
}

/// Returns whether a URL is on the server `endpoint`, and not on a server whose name only begins with the same letters.
fn is_below(url: &str, endpoint: &str) -> bool {
    url.strip_prefix(endpoint).is_some_and(|rest| rest.starts_with('/'))
}

/// Like [`get`], but asks again while the server is busy or cannot be reached.
fn get_patiently(client: &Client, url: &str, from: u64) -> Result<Response, Refusal> {
    for attempt in 1..=ATTEMPTS {
        match get(client, url, from) {
            Err(refusal) if refusal.is_passing() => {
                let pause = refusal.pause(attempt);
                tracing::warn!("{}; asking again in {pause:?}", refusal.explain(url));
                thread::sleep(pause);
            }
            answer => return answer,
        }
    }
    get(client, url, from)
}

/// Reads one page of a list of files.
fn page_text(answer: Response) -> Result<String, String> {
    std::io::read_to_string(answer.take(MAX_PAGE_BYTES)).map_err(|error| error.to_string())
}

/// Requests a URL, beginning at the byte `from`.
fn get(client: &Client, url: &str, from: u64) -> Result<Response, Refusal> {
    let mut request = match url.strip_prefix(s3::SCHEME) {
        Some(rest) => s3::request(client, rest),
        None => authorized(client.get(url), url),
    };
    if from > 0 {
        request = request.header(RANGE, format!("bytes={from}-"));
    }
    let causes = |error: reqwest::Error| {
        let error = error.without_url();
        let cause = std::error::Error::source(&error).map(ToString::to_string);
        Refusal::Network(cause.map_or(error.to_string(), |cause| format!("{error}: {cause}")))
    };
    let answer = request.send().map_err(causes)?;
    let secs = answer
        .headers()
        .get(RETRY_AFTER)
        .and_then(|secs| secs.to_str().ok()?.parse().ok());
    match answer.status() {
        status if status.is_success() => Ok(answer),
        status => Err(Refusal::Status(status, secs)),
    }
}

/// Returns the URL of the next page of a list, if there is one. The header `Link` has it as `<URL>; rel="next"`.
fn next_page(answer: &Response) -> Option<String> {
    let links = answer.headers().get(LINK)?.to_str().ok()?;
    let next = links.split(',').find(|link| link.contains("rel=\"next\""))?;
    let url = next.split_once('<')?.1.split_once('>')?.0;
    // An `s3://` URL would let the server direct a request that is signed with the user's keys.
    url.starts_with("http").then(|| url.to_owned())
}

/// Asks the Hub which commit a file comes from.
fn commit(url: &str) -> Option<String> {
    // The Hub names the commit in its first answer, which redirects to another server. So redirects are not followed.
    let client = Client::builder()
        .redirect(Policy::none())
        .timeout(PATIENCE)
        .build()
        .ok()?;
    let answer = authorized(client.head(url), url).send().ok()?;
    let commit = answer.headers().get("x-repo-commit")?.to_str().ok()?;
    let is_hash = commit.len() == 40 && commit.bytes().all(|byte| byte.is_ascii_hexdigit());
    is_hash.then(|| commit.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_hub_itself_gets_the_token() {
        let hub = "https://hub.example";
        assert!(is_below("https://hub.example/api/models", hub));
        for other in [
            "https://hub.example.evil.net/x",
            "https://hub.examples/x",
            "https://hub.example@evil.net/x",
            "https://evil.net/",
        ] {
            assert!(!is_below(other, hub), "{other}");
        }
    }

    #[test]
    fn names_of_the_hub_are_read_and_others_are_not() {
        let parts = |url| {
            let found = Repository::parse(url)?;
            Some((found.kind, found.name, found.revision, found.path))
        };
        let expected = |kind, name: &str, revision: &str, path: &str| {
            Some((kind, name.to_owned(), revision.to_owned(), path.to_owned()))
        };
        assert_eq!(parts("hf://datasets/a/b"), expected("datasets", "a/b", "main", ""));
        assert_eq!(
            parts("hf://datasets/a/b@v1/c/d.parquet"),
            expected("datasets", "a/b", "v1", "c/d.parquet")
        );
        assert_eq!(parts("hf://a/b/"), expected("models", "a/b", "main", ""));
        for wrong in ["hf://datasets/a", "hf://a", "hf://../b", "hf://a/b?c", "https://a/b"] {
            assert_eq!(parts(wrong), None, "{wrong}");
        }
    }
}
