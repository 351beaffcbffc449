//! Each line of `settings.txt` has settings that fit together. The `.toml` files of a release are its examples of run
//! files, and a scenario of the simulator with all its keys.

use std::path::Path;

use super::{in_parallel, released, releases, run, warned_once};
use crate::common::{decided, json, murmur, stderr, tiny_run};

/// Returns the program's objection to a run, if it has one. The run's text does not exist, so `murmur train` ends after
/// it has checked all settings.
fn objection(home: &Path, file: &str, sets: &str) -> Option<String> {
    let dir = tempfile::tempdir_in(home).unwrap();
    let mut args = vec!["train", file, "--device", "cpu", "--dir", dir.path().to_str().unwrap()];
    for set in sets.split_whitespace().chain(["text=[\"absent.txt\"]"]) {
        args.extend(["--set", set]);
    }
    let output = murmur(home, &args);
    let is_taken = String::from_utf8_lossy(&output.stdout).contains("The model has");
    (!is_taken).then(|| format!("{file} {sets}: {}", stderr(&output)))
}

#[test]
fn every_released_setting_is_taken() {
    let home = tempfile::tempdir().unwrap();
    // Settings may name the model `start`.
    tiny_run(home.path());
    for line in [
        "train run.toml --dir peer --rounds 1 --threads 1 --device cpu",
        "export --dir peer start",
    ] {
        let output = run(home.path(), line);
        assert!(output.status.success(), "{line}: {}", stderr(&output));
    }
    let lines = released("settings.txt").into_iter();
    let mut runs: Vec<(String, String)> = lines.map(|sets| ("demo".to_owned(), sets)).collect();
    for release in releases() {
        let examples = ["demo.toml", "small.toml"].map(|name| release.join(name).display().to_string());
        runs.extend(examples.map(|file| (file, String::new())));
    }
    let objections = in_parallel(&runs, |(file, sets)| objection(home.path(), file, sets));
    let objections: Vec<String> = objections.into_iter().flatten().collect();
    assert!(objections.is_empty(), "{}", objections.join("\n"));
    // The probe can say no, even for the settings that are checked last.
    assert!(objection(home.path(), "demo", "storage.snapshot_rounds=0").is_some());
}

#[test]
fn every_released_scenario_is_simulated() {
    let home = tempfile::tempdir().unwrap();
    for release in releases() {
        let file = release.join("scenario.toml");
        let output = murmur(home.path(), &["sim", file.to_str().unwrap(), "--json"]);
        assert!(output.status.success(), "{}: {}", file.display(), stderr(&output));
        assert_eq!(json(&output)["scenario"], "every key");
    }
}

#[test]
fn a_run_with_something_retired_trains_after_one_warning() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    let network = "--relay none --bind 127.0.0.1:0 --max-upload 1M --max-download 1M";
    let cases = [
        (
            "network",
            network,
            "ignores --bind, --relay, --max-upload, --max-download",
        ),
        ("overlap", "--set timing.overlap=1", "timing.overlap has no effect"),
        (
            "ddp",
            "--set training.algorithm=ddp",
            "no longer have the algorithm ddp",
        ),
        (
            "demo",
            "--set training.algorithm=demo",
            "no longer have the algorithm demo",
        ),
    ];
    in_parallel(&cases, |(dir, options, warning)| {
        let train = format!("train run.toml --dir {dir} --rounds 1 --threads 1 --device cpu {options}");
        warned_once(&run(home, &train), warning);
        assert!(decided(home, dir)[0]["tokens"].as_u64().unwrap() > 0, "{dir}");
    });
}
