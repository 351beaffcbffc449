//! A founder's paths, logins, hidden files and private text hold marks. No mark reaches anybody who is not meant to get it.

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc;

use serde_json::json;

use super::web::Page;
use crate::common::{Running, command, ends_within, events, json, said, spawn_peer, stderr, tiny_run, until, wait};

const PATH: &str = "pathmark";
const LOGIN: &str = "loginmark";
const HIDDEN: &str = "hiddenmark";
const TEXT: &str = "textmark";
/// The guest's payout address.
const ADDRESS: &str = "addressmark";
/// The marks that not even members get.
const OF_FOUNDER: [&str; 3] = [PATH, LOGIN, HIDDEN];
/// All marks, and the beginnings of tickets.
const ALL: [&str; 7] = [PATH, LOGIN, HIDDEN, TEXT, ADDRESS, "murmur2", "murmur3"];

/// A user with a home folder that other users can open.
struct User(PathBuf);

impl User {
    fn new(home: PathBuf) -> Self {
        fs::create_dir_all(home.join("tmp")).unwrap();
        Self(home)
    }

    /// Writes a file that only this user can read.
    fn write(&self, name: &str, text: &str) {
        let path = self.0.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
    }

    fn command(&self, line: &str) -> Command {
        let mut command = command(&self.0, &Vec::from_iter(line.split(' ')));
        command.env("TMPDIR", self.0.join("tmp"));
        command
    }

    fn run(&self, line: &str) -> String {
        let output = self.command(line).output().unwrap();
        assert!(output.status.success(), "{line}: {}", stderr(&output));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    /// Starts a peer in the directory `name`, which its messages call by the whole path.
    fn start(&self, name: &str, line: &str) -> Running {
        self.write(&format!("{name}.log"), "");
        let mut command = self.command(&format!("{line} --threads 1 --device cpu --dir"));
        command.arg(self.0.join(name));
        spawn_peer(command, &self.0, name, "127.0.0.1:0", "join")
    }
}

/// Returns a text in which every sample has the mark.
fn lines(mark: &str) -> String {
    format!("{mark}\n").repeat(4000)
}

/// Returns the marks in some bytes, also as tokens of two or four bytes.
fn marks_in<'a>(bytes: &[u8], marks: &[&'a str]) -> Vec<&'a str> {
    let letters = Vec::from_iter(bytes.iter().copied().filter(|byte| *byte != 0));
    let text = String::from_utf8_lossy(&letters);
    marks.iter().copied().filter(|mark| text.contains(mark)).collect()
}

/// Returns the files at or below `path` with their marks. With `as_other_user`, leaves out what only its owner can open.
fn marked_files(path: &Path, marks: &[&str], as_other_user: bool) -> Vec<String> {
    // A running peer replaces its files.
    let Ok(found) = path.symlink_metadata() else {
        return Vec::new();
    };
    if as_other_user && found.mode() & 0o055 == 0 {
        return Vec::new();
    }
    if found.is_dir() {
        let entries = fs::read_dir(path).into_iter().flatten().flatten();
        return Vec::from_iter(entries.flat_map(|entry| marked_files(&entry.path(), marks, as_other_user)));
    }
    let found = marks_in(&fs::read(path).unwrap_or_default(), marks);
    Vec::from_iter(found.iter().map(|mark| format!("{}: {mark}", path.display())))
}

#[track_caller]
fn has_none(text: &str, marks: &[&str]) {
    assert_eq!(marks_in(text.as_bytes(), marks), [""; 0], "{text}");
}

#[track_caller]
fn holds_none(folder: &Path, marks: &[&str]) {
    assert!(folder.is_dir(), "{}", folder.display());
    assert_eq!(marked_files(folder, marks, false), [""; 0]);
}

/// Serves a text to requests with a login, and returns its URL. For each request, reports the modes of the entries in `watched`.
fn serve_text(watched: PathBuf, modes: mpsc::Sender<u32>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://ada:{LOGIN}@{}/corpus.txt", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let head = BufReader::new(&client).lines().map_while(Result::ok);
            let head = String::from_iter(head.take_while(|line| !line.is_empty()));
            let (code, body) = match head.contains("/corpus.txt") && head.contains("Basic ") {
                true => (200, lines(TEXT)),
                false => (401, String::new()),
            };
            for entry in fs::read_dir(&watched).into_iter().flatten().flatten() {
                let _ = entry.metadata().map(|found| modes.send(found.mode() & 0o777));
            }
            let length = body.len();
            // A client that wants only the size closes the connection early.
            let _ = write!(
                client,
                "HTTP/1.1 {code} -\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
            );
        }
    });
    url
}

/// Writes a base model whose tokenizer names the folder in which it was saved, a text, and a run that adapts the model.
fn prepare_run(ada: &User, url: &str) {
    tiny_run(&ada.0);
    ada.run("train run.toml --rounds 1 --dir first --threads 1 --device cpu");
    ada.run("export --dir first base");
    // Another space makes this a vocabulary of its own, whose files go to the members.
    let tokenizer = fs::read_to_string(ada.0.join("base/tokenizer.json")).unwrap();
    ada.write("base/tokenizer.json", &(tokenizer + " "));
    let config = json!({"name_or_path": ada.0.join("base"), "tokenizer_file": ada.0.join("base/tokenizer.json")});
    ada.write("base/tokenizer_config.json", &config.to_string());
    ada.write("base/generation_config.json", r#"{"eos_token_id": 10}"#);
    ada.write("notes/a.txt", &lines(TEXT));
    ada.write("notes/.env", &lines(HIDDEN));
    ada.write("notes/.git/log.txt", &lines(HIDDEN));
    let home = ada.0.display();
    let run = format!(
        "name = 'marked'
        text = ['{home}/notes/*', '{home}/notes/**/*.txt', '{url}']
        model.from = '{home}/base'
        training = {{ seq_len = 32, batch_sequences = 2, max_inner_steps = 2, lora.rank = 4, end_tokens = 'never' }}
        membership = {{ round_batches = 4, regroup_secs = 300 }}
        timing.train_secs = 20.0
        rewards.flops_per_token = 20000000"
    );
    ada.write("marked.toml", &run);
}

/// Checks all that visitors of the founder's page and other users of its machine can read.
fn outsiders_learn_nothing(ada: &User) {
    let page = Page::serve(&ada.0, "peer", &["--public", "--ticket"]);
    has_none(&page.whole().to_string(), &ALL);
    for path in ["/", "/ledger", "/metrics"] {
        has_none(&page.get(path).1, &ALL);
    }
    assert_eq!(page.get("/ticket.svg").0, 404);
    let own = Page::serve(&ada.0, "peer", &[]);
    assert_eq!(own.whole()["is_private"], true);
    assert_eq!(own.get("/ticket.svg").0, 404);
    assert_eq!(marked_files(&ada.0, &ALL, true), [""; 0]);
}

/// Checks that a command prints the calls of an offer, and that these have no mark.
fn the_chain_learns_nothing(ada: &User) {
    let account = format!("0x{}", "11".repeat(20));
    let terms = format!("--offers {account} --token {account} --sponsor {account} --price 1 --amount 1");
    let calls = ada.run(&format!("offer --dir peer {terms} --trust-one-key --json"));
    assert!(
        calls.contains(&format!("{}{}", "00".repeat(12), "11".repeat(20))),
        "{calls}"
    );
    for mark in ALL {
        has_none(
            &calls,
            &[&String::from_iter(mark.bytes().map(|byte| format!("{byte:02x}")))],
        );
    }
}

#[test]
fn no_mark_of_a_founder_reaches_members_strangers_exports_visitors_or_other_users() {
    let top = tempfile::tempdir().unwrap();
    let [ada, bea] = [PATH, "bea"].map(|name| User::new(top.path().join(name)));
    fs::set_permissions(&ada.0, Permissions::from_mode(0o755)).unwrap();
    let (sender, modes) = mpsc::channel();
    let url = serve_text(ada.0.join("tmp"), sender);
    prepare_run(&ada, &url);

    for text in ["notes/a.txt", &url] {
        ada.run(&format!("init --model 1m --text {text} --members 1 --card cpu"));
    }
    assert!(!marked_files(&ada.0.join("cache"), &[TEXT], false).is_empty());
    assert_eq!(modes.try_iter().max(), Some(0o700), "the folder of a sample");
    let relay = format!("--relay {url}");
    for wrong in [
        &format!("--set text=s3://ada:{LOGIN}@bucket"),
        &format!("--set model.from={url}"),
        &relay,
    ] {
        let line = format!("new marked.toml --private --bind 127.0.0.1:0 --dir failed {wrong}");
        let output = ada.command(&line).env("MURMUR_RELAY", "none").output().unwrap();
        assert!(
            !output.status.success() && stderr(&output).contains("://***@"),
            "{}",
            stderr(&output)
        );
        has_none(&stderr(&output), &[LOGIN]);
    }

    let new = format!("new marked.toml --private --unsafe-economics --wait-for 2 --keep-every 2 --mirror {url}");
    let founder = ada.start("peer", &new);
    until(&ada.0, "a ticket", 150, || {
        ada.command("ticket --dir peer").output().unwrap().status.success()
    });
    outsiders_learn_nothing(&ada);
    let mut stranger = bea.start("stranger", &format!("join {}", ada.run("ticket --dir peer")));
    assert_eq!(
        ends_within(&mut stranger.0, 150),
        Some(2),
        "{}",
        said(&bea.0, "stranger")
    );
    holds_none(&bea.0.join("stranger"), &[PATH, LOGIN, HIDDEN, TEXT]);

    // The founder fails to keep its models, and names their folder in its warnings.
    std::os::unix::fs::symlink("gone", ada.0.join("peer/kept")).unwrap();
    let invitation = json(&ada.command("invite --dir peer --json").output().unwrap())["ticket"].clone();
    let guest = bea.start(
        "peer",
        &format!("join {} --payout-address {ADDRESS}", invitation.as_str().unwrap()),
    );
    let has_logged = |kind, mark| {
        events(&ada.0, "peer", kind)
            .iter()
            .any(|event| event.to_string().contains(mark))
    };
    until(&ada.0, "marked events", 150, || {
        has_logged("warning", PATH) && has_logged("sample", TEXT)
    });
    wait(&bea.0, "peer", &["round>=3"]);
    assert!(ada.run("ledger show --dir peer").contains(ADDRESS));
    assert!(Page::serve(&ada.0, "peer", &[]).whole().to_string().contains(TEXT));
    outsiders_learn_nothing(&ada);
    the_chain_learns_nothing(&ada);
    for peer in [&founder, &guest] {
        let arguments = fs::read_to_string(format!("/proc/{}/cmdline", peer.0.id())).unwrap();
        has_none(&arguments, &[LOGIN, "murmur3"]);
    }

    drop((founder, guest));
    outsiders_learn_nothing(&ada);
    has_none(&said(&ada.0, "peer"), &[LOGIN]);
    assert!(bea.0.join("peer/data/sources.json").is_file());
    holds_none(&bea.0, &OF_FOUNDER);
    for (user, options) in [(&ada, "adapters --adapters"), (&ada, "whole"), (&bea, "whole")] {
        user.run(&format!("export --dir peer {options}"));
        let export = user.0.join(options.split(' ').next().unwrap());
        assert!(export.join("contributors.csv").is_file());
        holds_none(&export, &ALL);
    }
}
