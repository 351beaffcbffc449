//! A run trains on a data set from the Hugging Face Hub, which `--set text=hf://...` names. A server on this machine
//! answers as the Hub does.

mod datasets;
mod models;
mod server;
mod start;
mod stream;

use std::collections::HashSet;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Output;
use std::sync::{Arc, Mutex};
use std::thread;

use crate::common::{self, json, stderr, tiny_run};

const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";

/// The files of the repository, which a test may change.
type Files = Arc<Mutex<Vec<(&'static str, Vec<u8>)>>>;

/// Serves the data set `acme/plays`. Lists of files come in pages, downloads are redirected, and the first download of
/// each file breaks off. Returns the server's URL.
fn hub(files: Files) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let own = url.clone();
    thread::spawn(move || {
        let mut asked = HashSet::new();
        for stream in listener.incoming().map(Result::unwrap) {
            answer(stream, &own, &files.lock().unwrap(), &mut asked);
        }
    });
    url
}

fn answer(mut stream: TcpStream, url: &str, files: &[(&str, Vec<u8>)], asked: &mut HashSet<String>) {
    let lines = BufReader::new(stream.try_clone().unwrap()).lines();
    let head: Vec<String> = lines
        .map_while(Result::ok)
        .take_while(|line| !line.is_empty())
        .collect();
    let Some(path) = head.first().and_then(|line| line.split(' ').nth(1)) else {
        return;
    };
    let is_new = asked.insert(path.to_owned());
    let mut reply = |status: &str, more: &str, body: &[u8], sent: usize| {
        let head = format!(
            "HTTP/1.1 {status}\r\nContent-Length: {}\r\nConnection: close\r\n{more}\r\n",
            body.len()
        );
        // The client may have gone.
        let _ = stream
            .write_all(head.as_bytes())
            .and_then(|()| stream.write_all(&body[..sent]));
    };
    if is_new && path.ends_with("&page=1") {
        reply("429 Too Many Requests", "Retry-After: 0\r\n", b"", 0);
    } else if path.starts_with("/api/datasets/acme/gated/") {
        reply("403 Forbidden", "", b"", 0);
    } else if path == "/torn.txt" {
        reply("200 OK", "", b"This download always breaks off.", 9);
    } else if let Some(page) = path.strip_prefix("/api/datasets/acme/plays/tree/") {
        // Each page of the list has one file.
        let (revision, number) = page.split_once("?recursive=true").unwrap();
        let number: usize = number
            .strip_prefix("&page=")
            .map_or(0, |number| number.parse().unwrap());
        let (name, bytes) = &files[number];
        let list = serde_json::json!([{"type": "directory", "path": "data"}, {"type": "file", "path": name, "size": bytes.len()}]);
        let next = format!(
            "Link: <{url}/api/datasets/acme/plays/tree/{revision}?recursive=true&page={}>; rel=\"next\"\r\n",
            number + 1
        );
        let list = list.to_string();
        reply(
            "200 OK",
            if number + 1 < files.len() { &next } else { "" },
            list.as_bytes(),
            list.len(),
        );
    } else if let Some(file) = path.strip_prefix("/datasets/acme/plays/resolve/") {
        let (_revision, file) = file.split_once('/').unwrap();
        let more = format!("X-Repo-Commit: {COMMIT}\r\nLocation: {url}/cdn/{file}\r\n");
        reply("302 Found", &more, b"", 0);
    } else if let Some((_, bytes)) = files.iter().find(|(name, _)| path.strip_prefix("/cdn/") == Some(name)) {
        let range = head
            .iter()
            .find_map(|line| line.to_lowercase().strip_prefix("range: bytes=").map(str::to_owned));
        match range.as_deref().and_then(|range| range.strip_suffix('-')) {
            Some(from) => {
                let rest = &bytes[from.parse::<usize>().unwrap()..];
                reply("206 Partial Content", "", rest, rest.len());
            }
            None if is_new => reply("200 OK", "", bytes, bytes.len() / 2),
            None => reply("200 OK", "", bytes, bytes.len()),
        }
    } else {
        reply("404 Not Found", "", b"", 0);
    }
}

#[test]
fn a_run_takes_a_data_set_by_its_name_and_anyone_can_check_that() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../datasets/tests/data");
    let files: Files = Arc::new(Mutex::new(vec![
        ("README.md", b"About the plays.".to_vec()),
        (
            "data/test-00000-of-00001.parquet",
            fs::read(data.join("zstd.parquet")).unwrap(),
        ),
        (
            "data/train-00000-of-00001.parquet",
            fs::read(data.join("none.parquet")).unwrap(),
        ),
    ]));
    let url = hub(files.clone());
    let murmur = |args: &[&str]| -> Output {
        let mut command = common::command(home, args);
        command
            .env("HF_ENDPOINT", &url)
            .env("HF_HOME", home.join("hf"))
            .env_remove("HF_TOKEN");
        command.output().unwrap()
    };

    let made = murmur(&[
        "new",
        "run.toml",
        "--set",
        "text=hf://datasets/acme/plays",
        "--dir",
        "a",
        "--rounds",
        "1",
        "--relay",
        "none",
        "--bind",
        "127.0.0.1:0",
    ]);
    assert!(made.status.success(), "{}", stderr(&made));
    let said = String::from_utf8_lossy(&made.stdout);
    assert!(
        said.contains("1 for tests") && said.contains("1 describing the data"),
        "{said}"
    );

    let checked = json(&murmur(&["data", "check", "a", "--json"]));
    assert_eq!(checked["ok"], true, "{checked}");
    let name = format!("hf://datasets/acme/plays@{COMMIT}/data/train-00000-of-00001.parquet");
    assert_eq!(checked["checked"][0]["name"], name, "{checked}");
    assert!(checked["checked"][0]["sequences"].as_u64().unwrap() > 100, "{checked}");

    let forged = fs::read(data.join("gzip.parquet")).unwrap();
    files.lock().unwrap()[2].1 = forged;
    let refused = murmur(&["data", "check", "a"]);
    let said = stderr(&refused);
    assert_eq!(refused.status.code(), Some(1), "{said}");
    assert!(
        said.contains(&name) && said.contains("is not the file that was prepared"),
        "{said}"
    );

    for (source, words) in [
        ("hf://datasets/acme/poems", "there is no acme/poems"),
        ("hf://datasets/acme/gated", "then set HF_TOKEN"),
        (&format!("{url}/torn.txt"), "breaks off again and again"),
    ] {
        let refused = murmur(&["data", "prepare", source, "--out", "b"]);
        let said = stderr(&refused);
        assert_eq!(refused.status.code(), Some(2), "{said}");
        assert!(said.contains(words), "{said}");
    }
}
