//! A server on this machine that answers as the documentation of the Hub says, and the faults that a test adds to it.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::thread;

use serde_json::json;

pub const COMMIT: &str = "89abcdef0123456789abcdef0123456789abcdef";

/// The answer to one request whose first line contains these words: status, headers and body.
pub type Fault = (&'static str, &'static str, &'static str, &'static str);

#[derive(Default)]
pub struct State {
    /// The files of every repository and revision.
    pub files: Vec<(String, Vec<u8>)>,
    /// Whether lists have the SHA-256 of each file.
    pub names_hashes: bool,
    pub faults: Vec<Fault>,
    /// The next answer breaks off after this many bytes of its body.
    pub cut: Option<usize>,
    /// The requests so far, with their headers.
    pub requests: Vec<String>,
}

pub struct Server {
    pub url: String,
    state: Arc<Mutex<State>>,
}

impl Server {
    pub fn start(files: Vec<(String, Vec<u8>)>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::new(Mutex::new(State {
            files,
            ..State::default()
        }));
        let shared = state.clone();
        thread::spawn(move || listener.incoming().for_each(|stream| answer(stream.unwrap(), &shared)));
        Self { url, state }
    }

    pub fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Returns the number of requests that contain these words.
    pub fn asked(&self, words: &str) -> usize {
        self.state()
            .requests
            .iter()
            .filter(|request| request.contains(words))
            .count()
    }

    /// Returns a command of `murmur` that takes this server for the Hub and for S3.
    pub fn murmur(&self, home: &Path, args: &[&str]) -> Command {
        let mut command = crate::common::command(home, args);
        let is_foreign = |name: &str| {
            ["HF_", "HUGGING", "TRANSFORMERS_", "AWS_"]
                .iter()
                .any(|start| name.starts_with(start))
        };
        for (name, _) in std::env::vars().filter(|(name, _)| is_foreign(name)) {
            command.env_remove(name);
        }
        command
            .env("HF_ENDPOINT", &self.url)
            .env("AWS_ENDPOINT_URL", format!("{}/s3", self.url));
        command
    }
}

fn answer(mut stream: TcpStream, state: &Mutex<State>) {
    let lines = BufReader::new(&stream).lines().map_while(Result::ok);
    let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
    let Some(first) = head.first() else { return };
    let mut state = state.lock().unwrap();
    state.requests.push(head.join("\n"));
    let (status, headers, body) = match state.faults.iter().position(|fault| first.contains(fault.0)) {
        Some(index) => {
            let (_, status, headers, body) = state.faults.remove(index);
            (status, headers.to_owned(), body.into())
        }
        None => route(first.split(' ').nth(1).unwrap(), &state).unwrap_or(("404 Not Found", String::new(), Vec::new())),
    };
    let from = head
        .iter()
        .find_map(|line| line.strip_prefix("range: bytes=")?.split_once('-'));
    let end = |last: &str| last.parse().map_or(body.len(), |last: usize| last + 1);
    let (status, body) = match from.and_then(|(from, last)| body.get(from.parse().ok()?..end(last))) {
        Some(rest) if status == "200 OK" => ("206 Partial Content", rest),
        _ => (status, &body[..]),
    };
    let length = match headers.contains("Content-Length") {
        true => String::new(),
        false => format!("Content-Length: {}\r\n", body.len()),
    };
    let head = format!("HTTP/1.1 {status}\r\nConnection: close\r\n{length}{headers}\r\n");
    let sent = state.cut.take().unwrap_or(usize::MAX).min(body.len());
    let body = if first.starts_with("HEAD") {
        &[][..]
    } else {
        &body[..sent]
    };
    // The client may have gone.
    let _ = stream.write_all(&[head.as_bytes(), body].concat());
}

fn route(target: &str, state: &State) -> Option<(&'static str, String, Vec<u8>)> {
    let files = &state.files;
    let path = target.split('?').next()?;
    let after_revision = |word| Some(path.split_once(word)?.1.split_once('/').map_or("", |(_, rest)| rest));
    let file = |path: &str| Some(files.iter().find(|(name, _)| name == path)?.1.clone());
    if path.contains("/old-name/") {
        let location = format!("Location: {}\r\n", target.replace("old-name", "new-name"));
        return Some(("307 Temporary Redirect", location, Vec::new()));
    }
    if path == "/s3/bucket" {
        let entry = |(name, bytes): &(String, Vec<u8>)| {
            format!(
                "<Contents><Key>{name}</Key><ETag>1</ETag><Size>{}</Size></Contents>",
                bytes.len()
            )
        };
        let prefix = target.split_once("prefix=")?.1.replace("%2F", "/");
        let entries: String = files
            .iter()
            .filter(|(name, _)| name.starts_with(&prefix))
            .map(entry)
            .collect();
        return Some((
            "200 OK",
            String::new(),
            format!("<ListBucketResult>{entries}</ListBucketResult>").into(),
        ));
    }
    if let Some(folder) = after_revision("/tree/") {
        let inside = files
            .iter()
            .filter(|(name, _)| folder.is_empty() || name.starts_with(&format!("{folder}/")));
        let list: Vec<_> = inside
            .map(|(name, bytes)| {
                let hash = state.names_hashes.then(|| sha256(bytes));
                json!({"type": "file", "path": name, "size": bytes.len(), "lfs": {"oid": hash}})
            })
            .collect();
        return (!list.is_empty()).then(|| ("200 OK", String::new(), json!(list).to_string().into()));
    }
    let name = after_revision("/resolve/").or(path.strip_prefix("/s3/bucket/"))?;
    Some(("200 OK", format!("X-Repo-Commit: {COMMIT}\r\n"), file(name)?))
}

fn sha256(bytes: &[u8]) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, bytes).unwrap();
    let printed = Command::new("sha256sum").arg(file.path()).output().unwrap().stdout;
    String::from_utf8_lossy(&printed[..64]).into_owned()
}
