//! Downloads one file, continues after broken connections, and reports the progress.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::{Duration, Instant};

use reqwest::StatusCode;

use super::http::{ATTEMPTS, Http, OUTAGE_ATTEMPTS, Refusal, header};
use crate::source::file::SourceError;

const BUFFER: usize = 1 << 20;
/// The time between two lines about the progress of a download.
const REPORT_EVERY: Duration = Duration::from_secs(5);

/// Downloads `url` to the file `to`. Messages call the file `name`. More than `limit` bytes are an error. If a
/// connection breaks off, the next connection continues at the first missing byte.
pub fn download(name: &Path, url: &str, limit: u64, to: &Path) -> Result<(), SourceError> {
    transfer(&mut client(name)?, name, url, 0, 0..=limit, to).map(drop)
}

/// Completes a file of exactly `bytes`, of which `to` has the first `held`.
pub(super) fn fetch_rest(name: &Path, url: &str, held: u64, bytes: u64, to: &Path) -> Result<(), SourceError> {
    transfer(&mut client(name)?, name, url, held, bytes..=bytes, to).map(drop)
}

/// Does the same as [`download`] for a source. It must have exactly `bytes`, if a list has named its size. Otherwise it
/// must not be a web page in place of the file, which an address from a browser often gives.
pub fn fetch(name: &Path, url: &str, bytes: Option<u64>, to: &Path) -> Result<(), SourceError> {
    let mut http = client(name)?;
    if bytes.is_some() {
        http.retries = OUTAGE_ATTEMPTS;
    }
    let is_html = transfer(
        &mut http,
        name,
        url,
        0,
        bytes.map_or(0..=u64::MAX, |bytes| bytes..=bytes),
        to,
    )?;
    let is_meant = bytes.is_some() || name.extension().is_some_and(|own| own == "html" || own == "htm");
    // Some servers call every file HTML.
    let mut start = Vec::new();
    let read = File::open(to).and_then(|file| file.take(1024).read_to_end(&mut start));
    read.map_err(|error| SourceError::io(to, error))?;
    let start = String::from_utf8_lossy(&start).to_lowercase();
    if is_html && !is_meant && (start.contains("<!doctype html") || start.contains("<html")) {
        let advice = "this address gives a web page. Name the address that downloads the file itself (on GitHub, \"Raw\"), or hf://datasets/ORG/NAME";
        return Err(remote(&name.display().to_string(), advice));
    }
    Ok(())
}

/// Returns the size of the file at `url`, if the server tells it.
pub(crate) fn size_of(name: &Path, url: &str) -> Result<Option<u64>, SourceError> {
    Ok(ask(name, |http| http.get(url, 0))?.content_length())
}

/// Returns up to `len` bytes from the byte `from` on. Returns none if the server sends only whole files.
pub(crate) fn part_of(name: &Path, url: &str, from: u64, len: u64) -> Result<Vec<u8>, SourceError> {
    Ok(ask(name, |http| http.part(url, from, len))?.unwrap_or_default())
}

fn client(name: &Path) -> Result<Http, SourceError> {
    ask(name, Ok)
}

/// Makes a request with a new client, and explains a refusal.
fn ask<T>(name: &Path, request: impl FnOnce(Http) -> Result<T, Refusal>) -> Result<T, SourceError> {
    let shown = name.to_string_lossy();
    Http::new()
        .and_then(request)
        .map_err(|refusal| remote(&shown, refusal.explain(&shown)))
}

/// Downloads a file whose size must be `allowed`, from the byte `held` on. Returns whether the server calls it HTML.
pub(super) fn transfer(
    http: &mut Http,
    name: &Path,
    url: &str,
    held: u64,
    allowed: RangeInclusive<u64>,
    to: &Path,
) -> Result<bool, SourceError> {
    let shown = name.display().to_string();
    let failed = |reason: String| remote(&shown, reason);
    let (least, limit) = allowed.into_inner();
    let opened = File::options().write(true).create(true).truncate(held == 0).open(to);
    let opened = opened.and_then(|mut file| file.seek(SeekFrom::Start(held)).map(|_| file));
    let mut file = opened.map_err(|error| SourceError::io(to, error))?;
    let (mut received, mut furthest, mut attempts) = (held, held, 0);
    let (mut buffer, mut reported) = (vec![0; BUFFER], Instant::now());
    let mut is_html = false;
    let short = |received| format!("expected {least} bytes, and the server sends only {received}");
    loop {
        attempts += 1;
        let mut answer = match http.get(url, received) {
            Ok(answer) => answer,
            // The connection broke off after the last byte that the server has.
            Err(refusal) if received > 0 && refusal.has_status(StatusCode::RANGE_NOT_SATISFIABLE) => {
                return if received < least {
                    Err(failed(short(received)))
                } else {
                    Ok(is_html)
                };
            }
            Err(refusal) => return Err(failed(refusal.explain(&shown))),
        };
        http.retries = OUTAGE_ATTEMPTS;
        if received > 0 && answer.status() != StatusCode::PARTIAL_CONTENT {
            // The server does not continue, but sends the whole file again.
            file = File::create(to).map_err(|error| SourceError::io(to, error))?;
            received = 0;
        }
        is_html = header(answer.headers(), "content-type").is_some_and(|kind| kind.starts_with("text/html"));
        let total = answer.content_length().map(|rest| received.saturating_add(rest));
        let reason = loop {
            let count = match answer.read(&mut buffer) {
                Ok(0) if received < least => break short(received),
                Ok(0) => return Ok(is_html),
                Ok(count) => count,
                Err(error) => break error.to_string(),
            };
            let written = file.write_all(&buffer[..count]);
            written.map_err(|error| SourceError::io(to, error))?;
            received += count as u64;
            http.count(count).map_err(|error| failed(error.to_string()))?;
            if received > furthest {
                (furthest, attempts) = (received, 0);
            }
            if received > limit {
                return Err(failed(format!("expected {limit} bytes, and the server sends more")));
            }
            if reported.elapsed() >= REPORT_EVERY {
                let of = total.map_or(String::new(), |total| format!(" of {}", megabytes(total)));
                tracing::info!("downloading {name:?}: {}{of}", megabytes(received));
                reported = Instant::now();
            }
        };
        if attempts > ATTEMPTS {
            return Err(failed(format!("the download breaks off again and again: {reason}")));
        }
        tracing::debug!(url, reason, received, "a download goes on");
    }
}

pub(super) fn megabytes(bytes: u64) -> String {
    format!("{:.1} MB", bytes as f64 / 1e6)
}

pub(super) fn remote(name: &str, reason: impl Into<String>) -> SourceError {
    SourceError::Remote {
        name: name.to_owned(),
        reason: reason.into(),
    }
}
