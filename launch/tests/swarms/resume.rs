//! A peer that is killed again and again ends with exactly the same model as a peer that is never stopped. So no batch
//! is lost or counted twice.

use std::fs;
use std::path::Path;
use std::time::Duration;

use crate::common::{
    Running, copy, decided, ends_within, events, json, leave, murmur, refused, run_file, said, stderr, tiny_run, until,
    up, wait,
};
use serde_json::Value;

/// A round takes about a sixth of a second, mostly for training.
const RUN: &str = r#"
max_inner_steps = 40
[membership]
round_batches = 40
[timing]
train_secs = 20.0
[storage]
snapshot_rounds = 4
"#;
const ROUNDS: &str = "40";
const KILLS: u64 = 10;

fn train(home: &Path, name: &str, rounds: &str) -> Running {
    up(home, name, &["train", "run.toml", "--rounds", rounds])
}

fn ends_well(home: &Path, name: &str, mut peer: Running) {
    assert_eq!(ends_within(&mut peer.0, 90), Some(0), "{name}: {}", said(home, name));
}

/// Returns the hash of the model after each round.
fn models(home: &Path, name: &str) -> Vec<(u64, Value)> {
    let lines = decided(home, name);
    let model = |line: &Value| (line["round"].as_u64().unwrap(), line["model_root"].clone());
    lines.iter().map(model).collect()
}

/// Settings for a peer that trains alone: it sends every value, keeps the optimizer's moments from round to round, and
/// has no audits.
const ALONE: &str = r#"
max_inner_steps = 40
outer_lr = 1.0
[training.optimizer]
kind = "adamw"
state = "carry"
[training.compression]
algorithm = "dense"
[membership]
round_batches = 40
[timing]
train_secs = 20.0
[verification]
audit_permille = 0
[storage]
snapshot_rounds = 4
"#;

#[test]
fn a_run_killed_ten_times_ends_with_the_model_of_one_left_alone() {
    ends_alike("sparse", RUN);
}

#[test]
#[ignore = "nightly"]
fn so_does_one_that_carries_its_moments() {
    ends_alike("carry", ALONE);
}

fn ends_alike(what: &str, run: &str) {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    run_file(home, what, run);
    // A new run gets a random id, which determines the order of its data. So both peers continue from copies of one
    // directory.
    ends_well(home, "calm", train(home, "calm", "2"));
    copy(&home.join("calm"), &home.join("killed"));
    ends_well(home, "calm", train(home, "calm", ROUNDS));

    for kill in 0..KILLS {
        let mut peer = train(home, "killed", ROUNDS);
        // Kills the peer after another time in each pass, between 0.3 and 1.6 seconds.
        std::thread::sleep(Duration::from_millis(300 + kill * 397 % 1300));
        peer.0.kill().unwrap();
        peer.0.wait().unwrap();
    }
    ends_well(home, "killed", train(home, "killed", ROUNDS));

    // The log of the killed peer may lack rounds: a kill can come after the peer has decided a round and before it has
    // logged the round.
    let (calm, killed) = (models(home, "calm"), models(home, "killed"));
    assert_eq!(calm.len(), 40);
    assert!(killed.iter().all(|model| calm.contains(model)), "{killed:?}\n{calm:?}");
    assert_eq!(killed.last(), calm.last(), "{}", said(home, "killed"));
}

#[test]
fn a_kept_model_gets_its_loss_on_the_held_out_text_of_its_run() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    let run = |line: &str| {
        let output = murmur(
            home,
            &Vec::from_iter(line.split(' ').chain(["--dir=a", "--threads=1", "--device=cpu"])),
        );
        assert!(output.status.success(), "{}", stderr(&output));
        output
    };
    run("train run.toml --rounds 2 --keep-every 2");
    let own = json(&run("eval --json"));
    run("train run.toml --rounds 4");
    assert_eq!(json(&run("eval --json --model a/kept/round-2"))["loss"], own["loss"]);

    let path = home.join("a/kept/round-2/tokenizer.json");
    let mut tokenizer: serde_json::Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    tokenizer["model"]["vocab"]["a"] = b'b'.into();
    tokenizer["model"]["vocab"]["b"] = b'a'.into();
    std::fs::write(path, tokenizer.to_string()).unwrap();
    refused(
        home,
        &["eval", "--dir=a", "--model=a/kept/round-2"],
        2,
        &["another tokenizer"],
    );
}

#[test]
fn a_restart_logs_no_round_twice() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    for rounds in ["--rounds=2", "--rounds=3"] {
        let output = murmur(
            home,
            &["train", "run.toml", "--dir=a", "--threads=1", "--device=cpu", rounds],
        );
        assert!(output.status.success(), "{}", stderr(&output));
    }
    let rounds = Vec::from_iter(decided(home, "a").iter().map(|event| event["round"].clone()));
    assert_eq!(rounds, [1, 2, 3]);
}

#[test]
fn a_restored_member_keeps_its_payout_address_until_it_names_none() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    let _founder = up(home, "a", &["new", "run.toml"]);
    wait(home, "a", &["round>=1"]);
    let ticket = String::from_utf8(murmur(home, &["ticket", "--dir", "a"]).stdout).unwrap();
    let works = |name: &str, options: &[&str]| {
        let earlier = decided(home, "a").len();
        let peer = up(home, name, &[&["join", ticket.trim()], options].concat());
        wait(home, name, &["round>=1"]);
        let id = json(&murmur(home, &["status", "--dir", name, "--json"]))["me"]["id"].clone();
        let counts = |round: &Value| round["contributors"].as_array().unwrap().contains(&id);
        until(home, "its work counts", 150, || {
            decided(home, "a")[earlier..].iter().any(counts)
        });
        leave(home, name, peer);
        wait(home, "a", &["members==1"]);
        let member = [
            "ledger",
            "show",
            "--dir",
            "a",
            "--json",
            "--member",
            id.as_str().unwrap(),
        ];
        json(&murmur(home, &member))["address"].clone()
    };
    assert_eq!(works("b", &["--payout-address", "my-account"]), "my-account");
    fs::create_dir(home.join("restored")).unwrap();
    fs::copy(home.join("b/key"), home.join("restored/key")).unwrap();
    assert_eq!(works("restored", &[]), "my-account");
    assert!(said(home, "restored").contains("keeps the payout address my-account"));

    // The member takes the address along to a successor, although its `peer.toml` lacks it.
    fs::write(home.join("empty.toml"), "mirrors = []\ntext = 'text.txt'").unwrap();
    let next = "train empty.toml --continue restored --dir next --rounds 1 --threads 1 --device cpu";
    let output = murmur(home, &Vec::from_iter(next.split(' ')));
    assert!(output.status.success(), "{}", stderr(&output));
    let accounts = json(&murmur(home, &["ledger", "show", "--dir", "next", "--json"]));
    assert_eq!(accounts["members"][0]["address"], "my-account");

    assert_eq!(works("restored", &["--payout-address", "none"]), "");
}

#[test]
fn a_fine_tuning_keeps_its_best_model_and_names_it_beside_a_worse_one() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    let run = |line: &str| murmur(home, &Vec::from_iter(line.split(' ')));
    let printed = |line: &str| {
        let output = run(line);
        assert!(output.status.success(), "{line}: {}", stderr(&output));
        String::from_utf8(output.stdout).unwrap()
    };
    let alone = "--threads 1 --device cpu --set timing.train_secs=100";
    printed(&format!("train run.toml --dir first --rounds 1 {alone}"));
    assert!(!home.join("first/kept").exists());
    printed("export --dir first base");

    // The model learns these few random letters by heart.
    let letters = coordinatorless::types::Hash::of;
    let text: String = (0..24_u8).map(|line| format!("{}\n", letters(&[line]))).collect();
    fs::write(home.join("little.txt"), text).unwrap();
    let tuning = "text = 'little.txt'\nheld_out_permille = 200\nmodel.from = 'base'\nmembership.round_batches = 20\n\
        [training]\nseq_len = 32\nbatch_sequences = 8\nmax_inner_steps = 20\noptimizer.lr = 0.01\n\
        schedule = { warmup_tokens = 0, total_tokens = 100000000 }";
    fs::write(home.join("tuning.toml"), tuning).unwrap();
    let tuned = run(&format!(
        "train tuning.toml --dir tuned --rounds 30 --eval-every 1 {alone}"
    ));
    let way = "murmur export --model tuned/kept/best";
    let exported = printed("export --dir tuned last");
    assert!(exported.contains(way), "{exported}{}", stderr(&tuned));

    let losses = events(home, "tuned", "eval");
    let trained = losses.iter().filter(|eval| eval["round"] != 0);
    let best = trained
        .filter_map(|eval| eval["val_loss"].as_f64())
        .fold(f64::MAX, f64::min);
    let kept: Value = serde_json::from_slice(&fs::read(home.join("tuned/kept/best/murmur.json")).unwrap()).unwrap();
    assert!((kept["loss"].as_f64().unwrap() - best).abs() < 1e-6, "{kept}, {best}");
    printed("export --model tuned/kept/best best");
    let loss = |model: &str| {
        json(&run(&format!(
            "eval --json --model {model} 0f1e2d3c4b5a69788796a5b4c3d2e1f0"
        )))["loss"]
            .as_f64()
    };
    assert!(loss("best") < loss("last"));
}

/// No peer trains after the founder has left, so the returning peer writes no snapshot of its own.
#[test]
fn a_peer_that_has_returned_starts_from_its_own_folder_and_serves_its_model() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    run_file(home, "tiny", "\nmax_inner_steps = 1\n[storage]\nsnapshot_rounds = 8\n");
    let serves = |name: &str, inviter: Option<&str>, round: u64| {
        let ticket = inviter.map(|name| String::from_utf8(murmur(home, &["ticket", "--dir", name]).stdout).unwrap());
        let _ = fs::remove_file(home.join(name).join("status.json"));
        let words = ["join", "--no-training"]
            .into_iter()
            .chain(ticket.as_deref().map(str::trim));
        let peer = up(home, name, &Vec::from_iter(words));
        wait(home, name, &[&format!("round>={round}")]);
        peer
    };
    let round = |name| {
        json(&murmur(home, &["status", "--dir", name, "--json"]))["round"]
            .as_u64()
            .unwrap()
    };
    let founder = up(home, "a", &["new", "run.toml"]);
    wait(home, "a", &["round>=1"]);
    leave(home, "b", serves("b", Some("a"), 1));
    let server = serves("server", Some("a"), round("b") + 40);
    leave(home, "a", founder);
    let last = round("server");
    leave(home, "b", serves("b", Some("server"), last));
    drop(server);
    let _returned = serves("b", None, last);
    let _newcomer = serves("c", Some("b"), last);
}
