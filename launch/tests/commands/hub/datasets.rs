//! Data sets come from the Hub and from S3 by the addresses that their documentation shows, also if the server is busy.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use super::server::{COMMIT, Server};
use crate::common::{fails, stderr};

/// Serves a README, and files with a text that differs by their name.
fn server(readme: &str, names: &[&str]) -> Server {
    let text = |name: &str| {
        (0..200)
            .map(|i| format!("{name}, part {i}<|endoftext|>"))
            .collect::<String>()
    };
    let files = names.iter().map(|name| ((*name).to_owned(), text(name).into()));
    Server::start(files.chain([("README.md".to_owned(), readme.into())]).collect())
}

fn prepare(server: &Server, home: &Path, source: &str) -> Command {
    let _ = fs::remove_dir_all(home.join("out"));
    server.murmur(home, &["data", "prepare", source, "--out", "out", "--seq-len", "16"])
}

/// Returns the names of the files that a command has prepared.
fn sources(mut command: Command, home: &Path) -> Vec<String> {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {}", stderr(&output));
    let list: Value = serde_json::from_slice(&fs::read(home.join("out/sources.json")).unwrap()).unwrap();
    let files = list["files"].as_array().unwrap().iter();
    files.map(|file| file["name"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn folders_patterns_configurations_and_branches_name_the_right_files() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let card = "---\nconfigs:\n- config_name: in-english\n  data_files:\n  - split: train\n    path: en/train-*\n  - split: test\n    path: en/test-*\n- config_name: in-french\n  data_dir: fr\n---\n";
    let hub = server(card, &["en/test-0.txt", "en/train-0.txt", "fr/train-0.txt"]);
    let page = format!("{}/datasets/a/b/blob/main/en/test-0.txt", hub.url);
    for (source, files) in [
        ("hf://datasets/a/b/en", &["en/train-0.txt"][..]),
        ("hf://datasets/a/b/en/t*-0.txt", &["en/test-0.txt", "en/train-0.txt"]),
        ("hf://datasets/a/b@refs/convert/parquet/fr", &["fr/train-0.txt"]),
        (&page, &["en/test-0.txt"]),
    ] {
        let expected: Vec<_> = files
            .iter()
            .map(|file| format!("hf://datasets/a/b@{COMMIT}/{file}"))
            .collect();
        assert_eq!(sources(prepare(&hub, home, source), home), expected);
    }
    assert_eq!(hub.asked("/tree/refs%2Fconvert%2Fparquet/fr?"), 1);
    assert_eq!(
        hub.asked("/tree/main?"),
        0,
        "a path spares the list of the whole repository"
    );
    let lists = hub.asked("/tree/");
    let checked = hub.murmur(home, &["data", "check", "out"]).output().unwrap();
    assert!(
        checked.status.success() && hub.asked("/tree/") == lists,
        "{}",
        stderr(&checked)
    );

    let named = sources(prepare(&hub, home, "hf://datasets/a/b/in-english"), home);
    assert_eq!(named, [format!("hf://datasets/a/b@{COMMIT}/en/train-0.txt")]);
    assert_eq!(sources(prepare(&hub, home, "s3://bucket/*/train-*"), home).len(), 2);
    for (source, words) in [
        ("hf://datasets/a/b", "in-english: en/train-*"),
        ("hf://datasets/a/b@~parquet", "en, fr"),
        ("hf://datasets/a/b/de", "no such file, folder or configuration"),
    ] {
        fails(prepare(&hub, home, source), 2, &[words]);
    }
}

#[test]
fn a_busy_or_renamed_repository_still_gives_whole_files_of_one_commit() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let hub = server("", &["train.txt"]);
    hub.state().faults = vec![
        ("/tree/", "429 Too Many Requests", "RateLimit: \"api\";r=0;t=0\r\n", ""),
        ("/tree/", "200 OK", "Content-Length: 100\r\n", "[{"),
        ("HEAD", "503 Service Unavailable", "Retry-After: 0\r\n", ""),
        ("/train.txt", "200 OK", "", "Only the beginning."),
    ];
    fs::create_dir_all(home.join("cache/huggingface")).unwrap();
    fs::write(home.join("cache/huggingface/token"), "of-this-test\n").unwrap();
    let mut command = prepare(&hub, home, "hf://datasets/a/old-name");
    command.env("HF_TOKEN", "");
    // A slim container has no certificates.
    command.env("SSL_CERT_FILE", "/dev/null").env_remove("SSL_CERT_DIR");
    assert_eq!(
        sources(command, home),
        [format!("hf://datasets/a/old-name@{COMMIT}/train.txt")]
    );
    assert!(hub.state().faults.is_empty());
    assert_eq!(hub.asked("range: bytes=19-"), 2, "before and after the redirect");
    let all = hub.asked("");
    assert_eq!(
        (hub.asked("Bearer of-this-test"), hub.asked("user-agent: murmur/")),
        (all, all)
    );

    let mut offline = prepare(&hub, home, "hf://datasets/a/b");
    offline.env("HF_HUB_OFFLINE", "1");
    fails(offline, 2, &["HF_HUB_OFFLINE"]);
    assert_eq!(hub.asked(""), all);

    let mut forbidden = prepare(&hub, home, "hf://datasets/a/b");
    forbidden
        .env("HF_TOKEN", "given")
        .env("HF_HUB_DISABLE_IMPLICIT_TOKEN", "true");
    sources(forbidden, home);
    assert!(hub.asked("") > all);
    assert_eq!(hub.asked("Bearer"), all);
}

#[test]
fn s3_is_asked_in_the_region_that_it_names_and_its_errors_are_told() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let s3 = server("", &["texts/test.txt", "texts/train.txt"]);
    let moved = (
        "/s3/",
        "301 Moved Permanently",
        "x-amz-bucket-region: eu-west-3\r\n",
        "",
    );
    s3.state().faults.push(moved);
    let mut command = prepare(&s3, home, "s3://bucket/texts/");
    command
        .env("AWS_ACCESS_KEY_ID", "id")
        .env("AWS_SECRET_ACCESS_KEY", "of-this-test");
    assert_eq!(sources(command, home), ["s3://bucket/texts/train.txt"]);
    assert_eq!((s3.asked("/us-east-1/s3/"), s3.asked("/eu-west-3/s3/")), (1, 2));

    let late = (
        "/s3/",
        "403 Forbidden",
        "",
        "<Error><Code>RequestTimeTooSkewed</Code></Error>",
    );
    s3.state().faults.push(late);
    fails(
        prepare(&s3, home, "s3://bucket/texts"),
        2,
        &["RequestTimeTooSkewed", "clock"],
    );
}

#[test]
fn another_server_gets_its_own_advice_and_its_pages_are_no_text() {
    let home = tempfile::tempdir().unwrap();
    let (hub, other) = (server("", &[]), server("", &[]));
    other.state().faults = vec![
        ("/closed.txt", "403 Forbidden", "", ""),
        (
            "/page.txt",
            "200 OK",
            "Content-Type: text/html; charset=utf-8\r\n",
            "\n<!DOCTYPE html><p>A page",
        ),
    ];
    for (name, words) in [("closed.txt", "download the file yourself"), ("page.txt", "a web page")] {
        fails(
            prepare(&hub, home.path(), &format!("{}/{name}", other.url)),
            2,
            &[words],
        );
    }
}

#[test]
fn a_refusal_of_the_hubs_storage_leads_to_a_new_request() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let hub = server("", &["train.txt"]);
    let storage = server("", &[]);
    storage.state().faults.push(("/signed", "403 Forbidden", "", ""));
    let location = format!("Location: {}/signed\r\n", storage.url).leak();
    hub.state()
        .faults
        .push(("GET /datasets/a/b/resolve/", "302 Found", location, ""));
    assert_eq!(
        sources(prepare(&hub, home, "hf://datasets/a/b/train.txt"), home).len(),
        1
    );
    assert_eq!(storage.asked("/signed"), 1);
}

#[test]
fn the_addresses_of_a_loading_script_are_no_text_unless_their_path_is_named() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    let hub = server("", &["train.txt", "b.py"]);
    assert_eq!(sources(prepare(&hub, home, "hf://datasets/a/b"), home).len(), 1);
    let addresses: String = (0..500).map(|n| format!("{}/{n}.json.gz\n", hub.url)).collect();
    hub.state().files[0].1 = addresses.into();
    let init = ["init", "--model=1m", "--tokens=500K", "--text=hf://datasets/a/b"];
    fails(hub.murmur(home, &init), 2, &["loading script"]);
    fails(
        prepare(&hub, home, "hf://datasets/a/b"),
        2,
        &["train.txt", "loading script"],
    );
    assert_eq!(
        sources(prepare(&hub, home, "hf://datasets/a/b/train.txt"), home).len(),
        1
    );
}
