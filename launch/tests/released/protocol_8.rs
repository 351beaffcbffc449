//! Runs of protocol 8 open, and a successor run trains on from them.

use std::fs;
use std::path::Path;

use coordinatorless::released::protocol_8::text::Text;
use coordinatorless::types::Hash;
use datasets::{Dataset, Manifest};

use super::{assert_opens, expected, hashes, report, succeeds, unpack, words};
use crate::common::{decided, json, murmur, refused, stderr};

#[test]
fn points_model_key_text_and_proofs_open() {
    let home = unpack("protocol-8");
    let home = home.path();
    assert_opens(home);
    assert_eq!(report(home, "ledger verify --dir a")["rules_checked"], false);
    let (paid, ledger) = (report(home, "payout --dir a"), expected(home, "a-ledger"));
    assert!(paid["points"].as_u64().unwrap() > 0);
    for member in paid["members"].as_array().unwrap() {
        let mut accounts = ledger["members"].as_array().unwrap().iter();
        let account = accounts.find(|account| account["id"] == member["id"]).unwrap();
        assert_eq!(member["address"], account["address"], "no address is made up");
    }
    refused(home, &words("payout --dir a --round 3"), 2, &["has not stored"]);
}

/// The archive has the folder of `murmur train --set training.algorithm=ddp` without its records, and its export.
#[test]
fn a_model_with_the_state_of_a_retired_algorithm_opens() {
    let home = unpack("protocol-8-ddp");
    let home = home.path();
    succeeds(home, "export --dir peer again");
    super::assert_same_file(home, "again/model.safetensors", "model/model.safetensors");
}

/// The archive has the settings and the model of a run with the tokenizer `gpt2` and 60,000 token ids.
/// The release proved a text drawn from all these ids, and answers to a question that ends in a space.
#[test]
fn proofs_hold_although_today_draws_and_splits_tokens_otherwise() {
    let home = unpack("protocol-8-proofs");
    let home = home.path();
    for proof in ["text.proof", "answers.proof --tasks tasks.jsonl"] {
        assert_eq!(report(home, &format!("audit {proof} --dir peer"))["holds"], true);
    }
}

#[test]
fn records_without_their_run_file_stay_untouched() {
    let home = unpack("protocol-8");
    let home = home.path();
    refused(home, &words("service install --print --dir c"), 2, &["successor"]);
    fs::remove_file(home.join("c/run.toml")).unwrap();
    let before = hashes(&home.join("c"));
    for line in ["join --dir c", "train run.toml --dir c"] {
        refused(home, &words(line), 2, &["another release"]);
    }
    assert_eq!(hashes(&home.join("c")), before);
}

/// Returns the places in the database of a round's certified hash. The votes follow it, as an offset and a length.
fn certificates(database: &[u8], round: u64, record: Hash) -> Vec<usize> {
    let is_certificate = |at: &usize| {
        let round_of_slot = &database[at - 12..at - 4];
        database[*at..].starts_with(&record.0) && round_of_slot == round.to_le_bytes()
    };
    (12..database.len()).filter(is_certificate).collect()
}

fn assert_fault(home: &Path, round: u64, what: &str) {
    let output = murmur(home, &words("ledger verify --dir a --json"));
    let bad = &json(&output)["first_bad"];
    assert_eq!((output.status.code(), &bad["round"]), (Some(1), &round.into()), "{bad}");
    assert!(bad["what"].as_str().unwrap().contains(what), "{bad}");
}

#[test]
fn a_changed_signature_hash_or_run_file_is_found() {
    let home = unpack("protocol-8");
    let home = home.path();
    let path = home.join("a/records.redb");
    let whole = fs::read(&path).unwrap();
    let event = decided(home, "a").into_iter().find(|event| event["round"] == 12);
    let record = Hash::from_hex(event.unwrap()["record"].as_str().unwrap()).unwrap();
    let signature = |at: usize| {
        let offset = i32::from_le_bytes(whole[at + 32..at + 36].try_into().unwrap());
        (at + 32).checked_add_signed(offset as isize).unwrap() + 40
    };
    for (place, what) in [(&signature as &dyn Fn(usize) -> usize, "vote"), (&|at| at, "hash")] {
        let mut changed = whole.clone();
        for at in certificates(&whole, 12, record) {
            changed[place(at)] ^= 1;
        }
        fs::write(&path, changed).unwrap();
        assert_fault(home, 12, what);
    }
    fs::write(&path, whole).unwrap();
    let settings = fs::read_to_string(home.join("a/run.toml")).unwrap();
    fs::write(home.join("a/run.toml"), settings.replace("stored", "stolen")).unwrap();
    assert_fault(home, 1, "the run");
}

#[test]
fn an_export_and_the_prepared_text_start_a_run() {
    let home = unpack("protocol-8");
    let home = home.path();
    let run = "text = [\"a/data\"]\ntokenizer = \"bytes\"\nmodel.from = \"model\"\ntraining.seq_len = 32";
    fs::write(home.join("next.toml"), run).unwrap();
    succeeds(home, "train next.toml --dir next --rounds 1 --threads 1 --device cpu");
    let loss = decided(home, "next")[0]["loss"].as_f64().unwrap();
    assert!(loss < expected(home, "eval")["loss"].as_f64().unwrap() + 0.5, "{loss}");
}

#[test]
fn join_names_the_way_to_a_successor_and_this_way_works() {
    let home = unpack("protocol-8");
    let home = home.path();
    let before = hashes(&home.join("a"));
    let ticket = fs::read_to_string(home.join("ticket.txt")).unwrap();
    refused(home, &["join", &ticket, "--dir", "new"], 2, &["successor"]);
    refused(home, &["join", &ticket, "--dir", "a"], 2, &["successor.toml"]);
    let said = stderr(&murmur(home, &words("join --dir a")));
    let [_, run_file, _, commands] = said.split("\n\n").collect::<Vec<_>>()[..] else {
        panic!("{said}");
    };
    fs::write(home.join("successor.toml"), run_file).unwrap();
    let commands: Vec<_> = commands
        .lines()
        .map(|line| line.trim().strip_prefix("murmur ").unwrap())
        .collect();
    let new = format!(
        "{} --dir next --rounds 1 --relay none --bind 127.0.0.1:0 --threads 1",
        commands[0]
    );

    // A conversion that fails leaves nothing, and can be repeated.
    let shard = hashes(&home.join("a/data/shards")).pop_first().unwrap().0;
    let whole = fs::read(&shard).unwrap();
    fs::write(&shard, &whole[1..]).unwrap();
    refused(home, &words(&new), 2, &["is damaged"]);
    refused(home, &words("data verify a"), 1, &["is damaged"]);
    assert!(!home.join("next").exists());
    fs::write(&shard, whole).unwrap();
    succeeds(home, &new);
    assert_eq!(hashes(&home.join("a")), before);

    // A model with random parameters begins with a loss of 5.5.
    let loss = decided(home, "next")[0]["loss"].as_f64().unwrap();
    assert!(loss < expected(home, "eval")["loss"].as_f64().unwrap() + 0.5, "{loss}");
    let next = crate::swarms::successor::assert_succeeds(home, "next", "a");
    let predecessor = next.config.predecessor().unwrap();
    assert_eq!((predecessor.tokens, predecessor.trained_rounds), (11_648, 109));
    assert!(next.training.outer_lr < 2.5, "{}", next.training.outer_lr);
    let behind = words("train successor.toml --continue c --dir other --rounds 1");
    refused(home, &behind, 2, &["the model of round 107", "up to round 109"]);
    let mut old = Text::open(&home.join("a/data")).unwrap().unwrap();
    let manifest = Manifest::from_bytes(&fs::read(home.join("next/data/manifest.json")).unwrap()).unwrap();
    let new = Dataset::open(&home.join("next/data"), &manifest.root()).unwrap();
    let sorted = |mut sequences: Vec<Vec<u32>>| {
        sequences.sort();
        sequences
    };
    let train = sorted(
        (0..old.manifest.train_sequences())
            .map(|i| old.train(i).unwrap())
            .collect(),
    );
    assert!(train == sorted((0..manifest.train_sequences).map(|i| new.train(i).unwrap()).collect()));
    let held_out = sorted(old.held_out_sample(u64::MAX).unwrap());
    assert!(!held_out.is_empty() && held_out == sorted(new.held_out_sample(u64::MAX).unwrap()));
}
