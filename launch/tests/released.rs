//! Today's program opens the data of each release. `released/store.sh` made the archives with the release's own
//! program, and kept in `expected/` what that program said.

mod journal;
mod protocol_15;
mod protocol_16;
mod protocol_17;
mod protocol_18;
mod protocol_19;
mod protocol_20;
mod protocol_8;
mod simulated;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

use crate::common::{decided, events, json, murmur, refused, said, stderr, until, up, wait};

fn unpack(release: &str) -> TempDir {
    let home = tempfile::tempdir().unwrap();
    let archive = format!("{}/tests/released/{release}.tar.xz", env!("CARGO_MANIFEST_DIR"));
    let mut tar = Command::new("tar");
    tar.args(["--no-same-owner", "-xf", &archive]).current_dir(home.path());
    assert!(tar.status().unwrap().success());
    home
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs a command that must succeed, and returns what it printed.
fn succeeds(home: &Path, line: &str) -> String {
    let output = murmur(home, &words(line));
    assert!(output.status.success(), "{line}: {}", stderr(&output));
    String::from_utf8(output.stdout).unwrap()
}

fn report(home: &Path, line: &str) -> Value {
    let output = murmur(home, &[&words(line)[..], &["--json"]].concat());
    assert!(output.status.success(), "{line}: {}", stderr(&output));
    json(&output)
}

fn expected(home: &Path, name: &str) -> Value {
    serde_json::from_slice(&fs::read(home.join(format!("expected/{name}.json"))).unwrap()).unwrap()
}

/// Checks that a report has every field of the release's report, with the same value. Times may differ, and so may the
/// traffic of the present month.
fn assert_says(found: &Value, released: &Value, path: &str) {
    match released {
        Value::Object(fields) => {
            for (name, value) in fields
                .iter()
                .filter(|(name, _)| !["secs", "in_period"].contains(&name.as_str()))
            {
                let path = format!("{path}.{name}");
                assert_says(found.get(name).unwrap_or_else(|| panic!("no {path}")), value, &path);
            }
        }
        Value::Array(items) => {
            assert_eq!(found.as_array().map(Vec::len), Some(items.len()), "{path}");
            for (at, item) in items.iter().enumerate() {
                assert_says(&found[at], item, &format!("{path}[{at}]"));
            }
        }
        _ => assert_eq!(found, released, "{path}"),
    }
}

fn assert_same_file(home: &Path, one: &str, other: &str) {
    let read = |name| fs::read(home.join(name)).unwrap();
    assert!(read(one) == read(other), "{one} differs from {other}");
}

/// Returns the hash of each file in a folder and below it.
fn hashes(folder: &Path) -> BTreeMap<PathBuf, blake3::Hash> {
    let mut all = BTreeMap::new();
    for path in fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        match path.is_dir() {
            true => all.extend(hashes(&path)),
            false => drop(all.insert(path.clone(), blake3::hash(&fs::read(path).unwrap()))),
        }
    }
    all
}

/// Checks points, records, model, text and proofs against what the release said, and that reading changes no file.
fn assert_opens(home: &Path) {
    let stored = || ["a", "b", "c", "prepared"].map(|folder| hashes(&home.join(folder)));
    let before = stored();
    let says = |line: &str, name: &str| assert_says(&report(home, line), &expected(home, name), name);
    for peer in ["a", "b", "c"] {
        says(&format!("ledger verify --dir {peer}"), &format!("{peer}-verify"));
        says(&format!("ledger show --dir {peer}"), &format!("{peer}-ledger"));
    }
    let member = &expected(home, "a-ledger")["members"][0];
    let line = format!("ledger show --dir a --member {}", member["id"].as_str().unwrap());
    let points = member["vested"].as_u64().unwrap() + member["provisional"].as_u64().unwrap();
    assert_eq!(report(home, &line)["points"], points);
    assert_eq!(report(home, "status --dir a")["name"], "stored");

    succeeds(home, "export --dir a again");
    assert_same_file(home, "again/model.safetensors", "model/model.safetensors");
    assert!(home.join("again/contributors.csv").is_file());

    says("data batches a --from 700 --tokens", "batches");
    let mut prepared = expected(home, "prepare");
    prepared.as_object_mut().unwrap().remove("report");
    assert_says(&report(home, "data inspect prepared"), &prepared, "inspect");
    for folder in ["prepared", "a"] {
        assert_eq!(report(home, &format!("data verify {folder}"))["ok"], true);
    }

    let signer = &expected(home, "generate")["proof"]["signer"];
    for (proof, model) in [
        ("signed.proof", "--dir a"),
        ("signed.proof", "--model model"),
        ("export.proof", "--model model"),
        ("export.proof", "--model again"),
    ] {
        let found = report(home, &format!("audit {proof} {model}"));
        assert_eq!(found["holds"], true, "{proof} {model}");
        assert_eq!(found["signer"] == *signer, proof == "signed.proof");
    }
    let found = report(home, "audit eval.proof --dir a");
    assert!(found["holds"] == true && found["inputs_compared"] == true, "{found}");
    let loss = |report: Value| report["loss"].as_f64().unwrap();
    let difference = loss(report(home, "eval --dir a --sequences 5")) - loss(expected(home, "eval"));
    assert!(difference.abs() < 1e-4, "{difference}");
    let signed = report(home, "generate --dir a line --max-tokens 2 --prove new.proof");
    assert_eq!(signed["proof"]["signer"], *signer, "the key is another");
    assert_eq!(stored(), before);
}

/// Tells a peer the address at which peer `a` runs now. The stored port of `a` may be in use on this machine.
fn introduce(home: &Path, name: &str) {
    let status = report(home, "status --dir a");
    let path = home.join(name).join("peer.toml");
    fs::create_dir_all(home.join(name)).unwrap();
    let known = format!(
        "[[known]]\nid = {}\naddresses = {}\n",
        status["me"]["id"], status["addresses"]
    );
    fs::write(&path, fs::read_to_string(&path).unwrap_or_default() + &known).unwrap();
}

/// Waits until the peer has started again. Until then, its status is that of the stopped peer.
fn wait_for_start(home: &Path, name: &str, pid: u32) {
    let is_new = || report(home, &format!("status --dir {name}"))["pid"] == pid;
    until(home, "the peer starts", 150, is_new);
}

/// Checks that the three members go on with equal models, and that the open amendment passes with the ballot of `b`.
fn assert_continues_with_its_ballot(home: &Path, join: &str) {
    let a = up(home, "a", &words(join));
    wait_for_start(home, "a", a.0.id());
    let _others = ["b", "c"].map(|name| {
        introduce(home, name);
        let peer = up(home, name, &words(join));
        wait_for_start(home, name, peer.0.id());
        peer
    });
    let id = expected(home, "proposed")["id"].as_str().unwrap().to_owned();
    let yes = |name: &str| report(home, &format!("status --dir {name}"))["amendments"]["open"][0]["yes"].as_f64();
    let goal = expected(home, "a-ledger")["round"].as_u64().unwrap() + 10;
    wait(home, "a", &[&format!("round>={goal}"), "members>=3"]);
    until(home, "the stored ballot", 150, || {
        yes("a") > Some(0.0) && yes("b") > Some(0.0)
    });
    for name in ["a", "b", "c"] {
        let said = said(home, name);
        assert!(said.contains("has migrated") && !said.contains("is closed"), "{said}");
    }
    refused(
        home,
        &words(&format!("vote {id} no --dir b")),
        2,
        &["already voted yes"],
    );
    until(home, "the amendment passes", 150, || {
        for name in ["a", "c"] {
            murmur(home, &["vote", &id, "yes", "--dir", name]);
        }
        events(home, "b", "amendment_passed")
            .iter()
            .any(|event| event["id"] == id)
    });
    let last = decided(home, "b").pop().unwrap()["round"].as_u64().unwrap() + 5;
    let roots = ["a", "b", "c"].map(|name| {
        wait(home, name, &[&format!("round>={}", last + 1)]);
        let event = decided(home, name).into_iter().rfind(|event| event["round"] == last);
        event.unwrap()["model_root"].clone()
    });
    assert!(roots.iter().all(|root| *root == roots[0]), "{roots:?}");
}
