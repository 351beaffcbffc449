//! Runs of protocol 15 open, and their members continue them.

use std::fs;

use coordinatorless::store::Store;
use coordinatorless::types::Round;
use murmur::peer::context::RunContext;
use observer::peer_dir::PeerDir;
use serde_json::Value;
use trainer::config::*;

use super::{
    assert_opens, assert_same_file, assert_says, expected, introduce, report, succeeds, unpack, wait_for_start, words,
};
use crate::common::{decided, ends_within, leave, refused, said, tiny_run, up, wait};

#[test]
fn points_model_key_text_and_proofs_open() {
    let home = unpack("protocol-15");
    let home = home.path();
    let store = Store::open_read_only(&home.join("a")).unwrap();
    let records = store.records(Round(1), u32::MAX, usize::MAX).unwrap();
    let mut commits = records.iter().flat_map(|decided| &decided.record.contributions);
    assert!(
        commits.any(|one| one.commit.statement_signature.is_some()),
        "no statement"
    );
    assert!(records.iter().any(|decided| !decided.regroup.is_empty()), "no regroup");
    assert!(
        records.iter().any(|decided| !decided.record.verdicts.is_empty()),
        "no audit"
    );

    assert_opens(home);
    assert_eq!(report(home, "ledger verify --dir a")["rules_checked"], true);
    assert_says(&report(home, "payout --dir a"), &expected(home, "payout"), "payout");
    assert_eq!(report(home, "data check prepared text.txt")["ok"], true);
    succeeds(home, "export --dir lora --adapters adapters");
    let adapters = "adapters/adapter_model.safetensors";
    assert_same_file(home, adapters, &format!("expected/{adapters}"));
    succeeds(home, "export --dir lora merged");
    assert_same_file(home, "merged/model.safetensors", "expected/merged/model.safetensors");
    succeeds(home, "train lora.toml --rounds 3 --dir lora --threads 1 --device cpu");
    assert_eq!(decided(home, "lora").last().unwrap()["round"], 3);
}

#[test]
fn a_successor_takes_over_once_the_last_model_is_saved() {
    let home = unpack("protocol-15");
    let home = home.path();
    let train =
        |from: &str| format!("train run.toml --continue {from} --dir after-{from} --rounds 1 --threads 1 --device cpu");
    let remedy = "join --dir c --rounds 73";
    refused(home, &words(&train("c")), 2, &["the model of round 72", remedy]);
    succeeds(
        home,
        &format!("{remedy} --relay none --bind 127.0.0.1:0 --threads 1 --device cpu"),
    );
    succeeds(home, &format!("{} --set rewards.vesting_rounds=1500", train("c")));
    let next = crate::swarms::successor::assert_succeeds(home, "after-c", "a");
    let predecessor = next.config.predecessor().unwrap();
    assert_eq!((predecessor.tokens, predecessor.trained_rounds), (25_088, 73));
    assert_eq!(next.training.late.map(|late| late.round), Some(240 - 73));

    // Alone, this member has less than half of the weight.
    let mut alone = up(home, "c", &words("join --rounds 74 --go-on-alone"));
    assert_eq!(ends_within(&mut alone.0, 200), Some(0), "{}", said(home, "c"));
    let contested = train("c").replace("after-c", "contested");
    refused(home, &words(&contested), 2, &["contested branch"]);
    succeeds(home, &format!("{contested} --accept-contested"));
    let checked = report(home, "ledger verify --dir contested --predecessor c");
    assert_eq!(checked["contested"], true);
    let other = words("ledger verify --dir contested --predecessor a");
    refused(home, &other, 2, &["behind, or on another branch"]);

    // The successor of a run with LoRA trains new adapters for the merged model.
    fs::write(home.join("empty.toml"), "").unwrap();
    succeeds(home, &train("lora").replace("run.toml", "empty.toml"));
    let merged = murmur::model::source::LoadedModel::of_path(&home.join("expected/merged"), "").unwrap();
    let layout = merged.architecture.layout();
    let start = trainer::checkpoint::load(&home.join("after-lora/start.safetensors"), &layout).unwrap();
    assert!(start == merged.params);
}

#[test]
fn a_stored_round_is_trained_today_as_the_release_trained_it() {
    let home = unpack("protocol-15");
    let home = home.path();
    let member = expected(home, "generate")["proof"]["signer"].clone();
    let round = expected(home, "a-ledger")["round"].as_u64().unwrap() - 1;
    let line = format!(
        "audit --dir a --round {round} --member {} --threads 1",
        member.as_str().unwrap()
    );
    let found = report(home, &line);
    assert_eq!(found["verdict"], "match", "{found}");
}

/// Every field stands here, so a new setting needs a line with the behaviour from before it existed.
#[test]
fn stored_settings_keep_their_meaning() {
    let home = unpack("protocol-15");
    let dir = PeerDir::new(home.path().join("a"));
    let context = RunContext::open(dir.agreed_config().unwrap(), &dir, 1).unwrap();
    let (model, training) = (context.architecture().decoder().unwrap(), &context.training);
    let expected = ModelConfig {
        family: Family::Llama,
        vocab_size: 256,
        dim: 8,
        layers: 1,
        heads: 2,
        kv_heads: 2,
        head_dim: None,
        ffn: 16,
        max_seq_len: 256,
        rope_theta: 10_000.0,
        rope_scaling: None,
        norm_eps: 1e-5,
        tied_embeddings: true,
    };
    assert_eq!(*model, expected);
    let expected = TrainingConfig {
        algorithm: Algorithm::Sparse,
        optimizer: OptimizerConfig {
            kind: OptimizerKind::Muon,
            lr: 0.003,
            weight_decay: 0.03,
            beta1: 0.9,
            beta2: 0.95,
            momentum: 0.8,
            eps: 1e-8,
            embedding_eps: Some(0.027_621_358_640_099_514),
            embedding_lr_ratio: Some(3.0),
            ramp: Some(RampConfig {
                first: 0.4,
                steps: 14,
                last: 3.0,
            }),
            state: InnerState::Reset,
        },
        schedule: ScheduleConfig {
            shape: ScheduleShape::Cosine,
            decay_tokens: 0,
            warmup_tokens: 61_440,
            total_tokens: 1_843_200,
            min_ratio: 0.1,
        },
        grad_clip: 1.0,
        seq_len: 32,
        batch_sequences: 2,
        micro_batch: None,
        recompute: false,
        precision: Precision::Fp32,
        max_inner_steps: 3,
        init_seed: 0,
        compression: CompressionConfig {
            algorithm: "sparse".to_owned(),
            chunk: 4096,
            k: 256,
            k_last: None,
            k_rounds: 0,
            beta: 0.5,
            rotate: true,
        },
        outer_lr: 4.6,
        late: Some(LateConfig {
            round: 240,
            outer_lr: 2.1,
            beta: 0.95,
        }),
        outer_momentum: 0.0,
        rule: AggregationRule::Agreement,
        lora: None,
    };
    assert_eq!(*training, expected);
}

#[test]
fn members_continue_the_run_with_its_id_points_and_tickets() {
    let home = unpack("protocol-15");
    let home = home.path();
    let (run, stored) = (
        report(home, "status --dir a")["run"].clone(),
        expected(home, "a-ledger"),
    );
    let settings = fs::read(home.join("a/run.toml")).unwrap();
    let a = up(home, "a", &["join"]);
    wait_for_start(home, "a", a.0.id());
    ["b", "c", "d"].iter().for_each(|name| introduce(home, name));
    let ticket = fs::read_to_string(home.join("ticket.txt")).unwrap();
    let mut peers = vec![("a", a)];
    peers.extend(["b", "c"].map(|name| (name, up(home, name, &["join"]))));
    peers.push(("d", up(home, "d", &["join", ticket.trim()])));

    let tokens = |ledger: &Value, id: &Value| {
        let mut members = ledger["members"].as_array().unwrap().iter();
        members
            .find(|member| member["id"] == *id)
            .map(|member| member["tokens"].as_u64().unwrap())
    };
    crate::common::until(home, "the work of all four counts", 200, || {
        let ledger = report(home, "ledger show --dir a");
        let members = ledger["members"].as_array().unwrap();
        let has_worked = |member: &Value| tokens(&ledger, &member["id"]) > tokens(&stored, &member["id"]).or(Some(0));
        members.len() == 4 && members.iter().all(has_worked)
    });
    let last = report(home, "status --dir a")["round"].as_u64().unwrap() + 20;
    for (name, _) in &peers {
        wait(home, name, &[&format!("round>={last}")]);
    }
    peers.into_iter().for_each(|(name, peer)| leave(home, name, peer));

    let root = |name| {
        let event = decided(home, name).into_iter().rfind(|event| event["round"] == last);
        event.unwrap()["model_root"].as_str().unwrap().to_owned()
    };
    for name in ["a", "b", "c", "d"] {
        assert_eq!(root(name), root("a"));
        assert_eq!(report(home, &format!("status --dir {name}"))["run"], run);
        assert_eq!(fs::read(home.join(name).join("run.toml")).unwrap(), settings);
        assert!(report(home, &format!("ledger verify --dir {name}"))["records"].as_u64() >= Some(last));
    }
    let ledger = report(home, "ledger show --dir a");
    for before in stored["members"].as_array().unwrap() {
        let mut members = ledger["members"].as_array().unwrap().iter();
        let after = members.find(|member| member["id"] == before["id"]).unwrap();
        assert!(after["vested"].as_u64() >= before["vested"].as_u64() && after["slashed"] == 0);
    }
}

#[test]
fn an_edited_run_file_is_refused_until_it_is_restored() {
    let home = unpack("protocol-15");
    let home = home.path();
    let path = home.join("lora/run.toml");
    let whole = fs::read_to_string(&path).unwrap();
    for edited in [whole.replace("lr = 0.003", "lr = 0.004"), whole.replace('\n', "\r\n")] {
        assert_ne!(edited, whole);
        fs::write(&path, edited).unwrap();
        for (line, code) in [
            ("join --relay none --dir", 2),
            ("join --new-key --relay none --dir", 2),
            ("ledger verify --dir", 1),
            ("payout --dir", 2),
            ("data batches", 2),
        ] {
            refused(
                home,
                &words(&format!("{line} lora")),
                code,
                &["was changed", "move it aside"],
            );
        }
    }
    fs::remove_file(&path).unwrap();
    succeeds(home, "train lora.toml --rounds 3 --dir lora --threads 1 --device cpu");
    assert_eq!(fs::read_to_string(&path).unwrap(), whole);
}

#[test]
fn a_run_file_that_today_would_be_written_otherwise_keeps_its_bytes_and_its_id() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    succeeds(home, "train run.toml --rounds 1 --dir first --threads 1 --device cpu");
    // The same founder begins a run whose file lacks a key, and has a comment.
    fs::create_dir(home.join("a")).unwrap();
    for part in ["key", "data"] {
        fs::rename(home.join("first").join(part), home.join("a").join(part)).unwrap();
    }
    let written = fs::read_to_string(home.join("first/run.toml")).unwrap();
    let first_line = format!("protocol = {}\n", coordinatorless::config::PROTOCOL);
    assert!(written.starts_with(&first_line) && written.contains("rule = \"agreement\"\n"));
    let text = format!("# another release\n{}", written.replace("speed_every = 64\n", ""));
    fs::write(home.join("a/run.toml"), &text).unwrap();
    let a = up(home, "a", &["join"]);
    wait(home, "a", &["round>=2"]);
    let b = up(home, "b", &["join", succeeds(home, "ticket --dir a").trim()]);
    wait(home, "b", &["members>=2", "healthy"]);
    leave(home, "b", b);
    leave(home, "a", a);

    let id = blake3::Hash::from(blake3::derive_key("murmur/v1/run-config", text.as_bytes()));
    for name in ["a", "b"] {
        assert_eq!(report(home, &format!("status --dir {name}"))["run"], id.to_string());
        assert_eq!(fs::read_to_string(home.join(name).join("run.toml")).unwrap(), text);
        assert_eq!(report(home, &format!("ledger verify --dir {name}"))["ok"], true);
    }
}
