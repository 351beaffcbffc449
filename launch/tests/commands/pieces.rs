//! Copies of `murmur data prepare` share the work on one text.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::common::{Running, command, fails, json, murmur, stderr};

fn task(home: &Path, out: &str) -> Command {
    let mut task = command(home, &["data", "prepare", "texts", "--json", "--out", out]);
    task.env("MURMUR_PIECE_BYTES", "400k");
    task.stdout(Stdio::piped()).stderr(Stdio::piped());
    task
}

#[test]
fn tasks_prepare_the_same_data_set_as_one_although_one_is_killed() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    fs::create_dir(home.join("texts")).unwrap();
    for file in 0..8 {
        let lines: String = (0..10_000)
            .map(|line| format!("file {file}, line {line:06}\n"))
            .collect();
        fs::write(home.join(format!("texts/{file}.txt")), lines).unwrap();
    }
    let root = json(&task(home, "alone").output().unwrap())["root"].clone();

    let mut killed = Running(task(home, "shared").spawn().unwrap());
    let has_begun = || {
        let mut work = fs::read_dir(home.join(".shared.pieces"))
            .into_iter()
            .flatten()
            .flatten();
        work.any(|entry| entry.path().join("piece-1.lock").exists())
    };
    while !has_begun() {
        assert!(killed.0.try_wait().unwrap().is_none() || has_begun());
        std::thread::sleep(Duration::from_millis(1));
    }
    drop(killed);
    for task in [(); 3].map(|()| task(home, "shared").spawn().unwrap()) {
        let output = task.wait_with_output().unwrap();
        assert_eq!(json(&output)["root"], root, "{}", stderr(&output));
    }
    let checked = json(&murmur(home, &["data", "check", "shared", "texts", "--all", "--json"]));
    assert_eq!(checked["checked"].as_array().unwrap().len(), 8);
    assert_eq!(
        json(&murmur(home, &["data", "verify", "shared", "--json"]))["missing"],
        0
    );

    let mut wrong = task(home, "other");
    wrong.env("MURMUR_PIECE_BYTES", "0");
    fails(wrong, 2, &["expected a size"]);
}
