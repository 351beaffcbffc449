//! A peer whose GPU is full, small or unusual. All these tests use the simulated GPU.

use std::fs;
use std::path::Path;

use rustix::process::Signal;
use tempfile::TempDir;

use crate::common::gpu::{Gpu, counters, gpu_run};
use crate::common::{decided, ends_within, events, json, leave, murmur, said, signal, stderr, until, up};

mod large;
mod speed;

const MEMORY: f64 = 8e9;
const SHORT: &str = "the GPU is short of memory";
const FULL: &str = "the GPU has too little free memory";

fn tiny_home() -> TempDir {
    let home = tempfile::tempdir().unwrap();
    let file = gpu_run(home.path());
    fs::write(
        &file,
        format!("held_out_permille = 1\n{}", fs::read_to_string(&file).unwrap()),
    )
    .unwrap();
    home
}

/// Returns a GPU on which [`leave_free`] plays another program.
fn shared_gpu() -> Gpu {
    Gpu::simulated().with("MEMORY", MEMORY).with("TAKEN_FILE", "taken")
}

fn leave_free(home: &Path, bytes: f64) {
    fs::write(home.join("taking"), (MEMORY - bytes).to_string()).unwrap();
    fs::rename(home.join("taking"), home.join("taken")).unwrap();
}

fn has_no_words_of_libtorch(said: &str) {
    for words in [
        "panicked",
        "CUDA out of",
        "CUDA error",
        "raised from",
        "frame #",
        "Endpoint",
    ] {
        assert!(!said.contains(words), "{said}");
    }
}

/// Trains `run.toml` in the folder `name` until the peer ends. Returns its exit code and its output.
fn train(gpu: &Gpu, home: &Path, name: &str, options: &[&str]) -> (i32, String) {
    let mut peer = gpu.up(home, name, &[&["train", "run.toml"], options].concat());
    let (code, said) = (ends_within(&mut peer.0, 300), said(home, name));
    has_no_words_of_libtorch(&said);
    (code.unwrap_or_else(|| panic!("{said}")), said)
}

fn counted_rounds(home: &Path, name: &str) -> usize {
    let rounds = decided(home, name).into_iter();
    rounds.filter(|round| round["tokens"].as_u64() > Some(0)).count()
}

/// Returns about how far a counter of the simulated GPU has come when a peer's first round begins, and when it ends. The
/// peer evaluates its model first.
fn around_first_round(home: &Path, counter: &str) -> (u64, u64) {
    let gpu = Gpu::simulated().with("REPORT", "counters.json");
    assert_eq!(train(&gpu, home, "undisturbed", &["--rounds=1"]).0, 0);
    let count = |command: &[&str]| {
        gpu.succeeds(home, &[command, &["--dir=undisturbed", "--device=cuda"]].concat());
        counters(&home.join("counters.json"))[counter].as_u64().unwrap()
    };
    let status = json(&murmur(home, &["status", "--dir=undisturbed", "--json"]));
    let round = count(&["audit", "--round=1", "--member", status["me"]["id"].as_str().unwrap()]);
    // The run takes two of its six held-out sequences at a time.
    let evaluation = 3 * count(&["eval", "--sequences=2"]);
    (evaluation, evaluation + round)
}

fn passes_an_audit_on_the_cpu(home: &Path, name: &str) {
    let status = json(&murmur(home, &["status", "--dir", name, "--json"]));
    let member = status["me"]["id"].as_str().unwrap();
    let audit = ["audit", "--dir", name, "--round=1", "--member", member];
    let found = json(&murmur(
        home,
        &[&audit[..], &["--device=cpu", "--threads=1", "--json"]].concat(),
    ));
    assert_eq!(found["verdict"], "match", "{found}");
    assert!(found["rel_l2"].as_f64().unwrap() < 1e-3, "{found}");
}

#[test]
fn a_peer_names_its_card_and_takes_the_placement_for_which_there_is_room() {
    let home = tiny_home();
    let (home, gpu) = (home.path(), shared_gpu());
    let long = [
        "--rounds=1",
        "--set=training.seq_len=128",
        "--set=training.micro_batch=4",
    ];
    for (name, free, words) in [
        (
            "a",
            7e9,
            "(Simulated GPU, 7.00 GB of 8.00 GB free) with the whole model, 4 sequences at a time",
        ),
        ("b", 11e6, "with the whole model, 2 sequences at a time"),
        ("c", 4.3e6, "with the whole model and recompute, 1 sequence at a time"),
        ("d", 3e6, "with the model streamed from main memory"),
    ] {
        leave_free(home, free);
        let (code, said) = train(&gpu, home, name, &long);
        let line = said.lines().find(|line| line.starts_with("This peer trains on cuda:0"));
        assert!(code == 0 && line.is_some_and(|line| line.contains(words)), "{said}");
        assert!(!said.contains(SHORT), "{said}");
        passes_an_audit_on_the_cpu(home, name);
    }
}

/// Some of libtorch's operators return an error, others panic, and some of these run without autograd.
#[test]
fn a_round_counts_whichever_allocation_fails() {
    let home = tiny_home();
    let home = home.path();
    let (_, allocations) = around_first_round(home, "allocations");
    for part in 0..7 {
        // The first allocations belong to the check of the card, and to the model.
        let refused = 4 + (allocations - 8) * part / 6;
        let (name, gpu) = (format!("p{refused}"), Gpu::simulated().with("REFUSE_FROM", refused));
        let (code, said) = train(&gpu, home, &name, &["--rounds=2"]);
        assert!(code == 0 && said.contains(SHORT), "{refused}: {said}");
        assert_eq!(counted_rounds(home, &name), 2, "{refused}: {said}");
        if part == 3 {
            passes_an_audit_on_the_cpu(home, &name);
        }
    }
}

#[test]
fn a_round_on_two_gpus_counts_if_both_run_out_of_memory() {
    let home = tiny_home();
    let home = home.path();
    let (begin, _) = around_first_round(home, "allocations");
    for refused in [begin + 60, begin + 400] {
        let gpu = Gpu::simulated().with("COUNT", 2).with("REFUSE_FROM", refused);
        let (name, options) = (format!("p{refused}"), ["--rounds=1", "--device=cuda:all"]);
        let (code, said) = train(&gpu.with("REFUSE_COUNT", 2), home, &name, &options);
        assert!(code == 0 && said.contains(SHORT), "{said}");
        assert_eq!(counted_rounds(home, &name), 1, "{said}");
    }
}

#[test]
fn gpus_that_sum_wrongly_stop_the_peer_before_it_trains() {
    let home = tiny_home();
    let gpu = Gpu::simulated().with("COUNT", 2).with("BROKEN_P2P", 2);
    let (code, said) = train(&gpu, home.path(), "p", &["--rounds=1", "--device=cuda:all"]);
    assert!(code == 1 && said.contains("test sum is wrong"), "{said}");
    assert!(said.contains("NCCL_P2P_DISABLE=1"), "{said}");
}

#[test]
fn a_peer_outlasts_a_game_and_is_as_fast_as_before_afterwards() {
    let home = tiny_home();
    let home = home.path();
    leave_free(home, 0.0);
    let peer = shared_gpu().up(home, "p", &["train", "run.toml", "--set=timing.train_secs=0.5"]);
    let says = |words: &str, times| said(home, "p").matches(words).count() >= times;
    let back = "the GPU has room again; this peer goes on with the whole model, 2 sequences";
    for game in 1..=2 {
        let failed = || decided(home, "p").iter().filter(|round| round["tokens"] == 0).count();
        // Five rounds with another kind of failure would end the peer.
        let goal = if game == 1 { 6 } else { failed() + 2 };
        until(home, "rounds without memory", 120, || failed() >= goal && says(FULL, 1));
        let counted = counted_rounds(home, "p");
        leave_free(home, MEMORY);
        until(home, "the first placement", 120, || {
            says(back, game) && counted_rounds(home, "p") > counted + 1
        });
        leave_free(home, 0.0);
    }
    leave(home, "p", peer);
    has_no_words_of_libtorch(&said(home, "p"));
}

#[test]
fn the_auditor_outlasts_an_evaluation_without_memory() {
    let home = tiny_home();
    let home = home.path();
    leave_free(home, 0.0);
    let peer = shared_gpu().up(home, "p", &["train", "run.toml", "--set=timing.train_secs=0.5"]);
    until(home, "a failed evaluation", 120, || {
        said(home, "p").contains(&format!("no evaluation: {FULL}"))
    });
    leave_free(home, MEMORY);
    until(home, "evaluations of the first model and of a later one", 120, || {
        events(home, "p", "eval").iter().any(|eval| eval["round"] != 0) && said(home, "p").contains(" at the start")
    });
    leave(home, "p", peer);
    has_no_words_of_libtorch(&said(home, "p"));
}

#[test]
fn in_a_swarm_an_audit_waits_for_memory_and_accuses_nobody() {
    let home = tiny_home();
    let home = home.path();
    let sets = [
        "--unsafe-economics",
        "--set=verification.audit_permille=1000",
        "--set=verification.verdict_rounds=30",
        "--set=verification.speed_test_secs=0",
        "--set=timing.train_secs=2",
    ];
    let founder = up(home, "cpu", &[&["new", "run.toml"], &sets[..]].concat());
    let ticket = || {
        let said = said(home, "cpu");
        let mut words = said.split_inclusive(char::is_whitespace);
        let whole = words.find(|word| word.starts_with("murmur2") && word.ends_with(char::is_whitespace));
        whole.map(|word| word.trim_end().to_owned())
    };
    until(home, "a ticket", 120, || ticket().is_some());
    let _member = shared_gpu().up(home, "gpu", &["join", &ticket().unwrap()]);
    let says = |words: &str| said(home, "gpu").contains(words);
    until(home, "a first audit", 150, || says("it did the work it claimed"));

    leave_free(home, 0.0);
    let waits = format!(" waits, because {FULL}");
    until(home, "an audit that waits", 150, || says(&waits));
    let log = said(home, "gpu");
    let round = log[..log.find(&waits).unwrap()].rsplit(' ').next().unwrap();
    // Newer rounds are audited first, and they may come faster than the simulated GPU replays them.
    signal(&founder, Signal::STOP);
    leave_free(home, MEMORY);
    until(home, "the same audit", 150, || {
        says(&format!(" in round {round}; replaying"))
    });
    signal(&founder, Signal::CONT);

    has_no_words_of_libtorch(&said(home, "gpu"));
    assert!(!says("did not do the work"), "{}", said(home, "gpu"));
    let audits = events(home, "cpu", "audit");
    assert!(audits.iter().all(|audit| audit["verdict"] == "match"), "{audits:?}");
}

#[test]
fn a_lost_gpu_ends_the_peer_wherever_it_is_noticed() {
    let home = tiny_home();
    let home = home.path();
    let (begin, end) = around_first_round(home, "kernels");
    // The check of the card, the first evaluation, the forward pass, the round's end, and the evaluation and sample after it.
    for lost in [1, 20, begin + 20, end - 30, end, end + begin / 2, 2 * end] {
        let (name, gpu) = (format!("p{lost}"), Gpu::simulated().with("LOST_AFTER", lost));
        let (code, said) = train(&gpu, home, &name, &["--rounds=9", "--set=timing.train_secs=1"]);
        let last = said.lines().last().unwrap();
        assert!(code == 1 && last.contains("the GPU has failed"), "{lost}: {said}");
    }
}

#[test]
fn a_peer_stops_after_five_rounds_with_an_unknown_error_of_its_gpu() {
    let home = tiny_home();
    let gpu = Gpu::simulated().with("IGNORE_SYNCHRONIZE", 1);
    let options = ["--rounds=9", "--stream-blocks", "--set=timing.train_secs=0.5"];
    let (code, said) = train(&gpu, home.path(), "p", &options);
    assert!(
        code == 1 && said.contains("5 rounds in a row failed on the GPU"),
        "{said}"
    );
}

#[test]
fn an_old_card_or_driver_gets_one_sentence_with_the_remedy() {
    let home = tiny_home();
    let home = home.path();
    let old_card = Gpu::simulated().with("CAPABILITY", 61);
    let old_driver = Gpu::simulated().with("DRIVER", 12080);
    for (name, gpu, refusal, remedy) in [
        ("card", old_card, 1, "compute capability 7.5 or higher"),
        (
            "driver",
            old_driver,
            2,
            "CUDA 12.8, but libtorch needs 13.0: install driver 580",
        ),
    ] {
        let refused = |folder: &str| {
            let args = ["train", "run.toml", "--rounds=2", "--device=cuda", "--dir", folder];
            let output = gpu.murmur(home, &args);
            let said = stderr(&output);
            let lines = said.lines().filter(|line| !line.contains("is in the temporary folder"));
            assert_eq!((output.status.code(), lines.count()), (Some(refusal), 1), "{said}");
            assert!(said.contains(remedy) && said.contains("--device cpu"), "{said}");
        };
        refused("new");
        let (code, said) = train(&gpu, home, name, &["--rounds=1", "--device=auto"]);
        assert_eq!((code, said.matches(remedy).count()), (0, 1), "{said}");
        assert!(said.contains("This peer trains on the CPU with 1 thread."), "{said}");
        refused(name);
    }
}

#[test]
fn commands_give_their_result_although_the_gpu_fills_up_after_their_start() {
    let home = tiny_home();
    let (home, gpu) = (home.path(), Gpu::simulated().with("REFUSE_FROM", 8));
    assert_eq!(train(&Gpu::simulated(), home, "p", &["--rounds=1"]).0, 0);
    for command in [
        &["generate", "To be", "--max-tokens=20"][..],
        &["generate", "To be", "--max-tokens=5", "--prove=proof"],
        &["audit", "proof"],
        &["eval", "--sequences=8"],
        &["eval", "To be, or not to be"],
    ] {
        let on = |device| gpu.succeeds(home, &[command, &["--dir=p", device]].concat());
        let (expected, output) = (on("--device=cpu"), on("--device=auto"));
        assert!(
            stderr(&output).contains("uses the CPU, because the GPU has run out"),
            "{output:?}"
        );
        assert_eq!(output.stdout, expected.stdout, "{command:?}");
    }
    let member = events(home, "p", "round_decided")[0]["contributors"][0].clone();
    let audit = [
        "audit",
        "--dir=p",
        "--round=1",
        "--member",
        member.as_str().unwrap(),
        "--device=cuda",
    ];
    assert!(stderr(&gpu.succeeds(home, &audit)).contains(SHORT));
}

#[test]
fn commands_explain_a_gpu_that_is_full_or_lost_and_auto_generates_without_streaming() {
    let home = tiny_home();
    let (home, gpu) = (home.path(), shared_gpu().with("REPORT", "counters.json"));
    assert_eq!(train(&gpu, home, "p", &["--rounds=1"]).0, 0);
    let generate = ["generate", "--dir=p", "To be", "--max-tokens=20"];
    let uploaded = |device: &str| {
        let output = gpu.succeeds(home, &[&generate[..], &[device]].concat());
        let bytes = counters(&home.join("counters.json"))["uploaded"].as_u64().unwrap();
        (bytes, stderr(&output).contains("Murmur uses the CPU"))
    };
    let (once, is_on_cpu) = uploaded("--device=auto");
    assert!(once > 0 && !is_on_cpu);
    leave_free(home, 5e8);
    assert_eq!(uploaded("--device=auto"), (0, true));
    assert!(uploaded("--device=cuda").0 > 10 * once);

    leave_free(home, 1e5);
    let lost = Gpu::simulated().with("LOST_AFTER", 20);
    for (gpu, words) in [(&gpu, FULL), (&lost, "the GPU has failed")] {
        for command in [&generate[..], &["eval", "--dir=p", "--sequences=8"]] {
            let output = gpu.murmur(home, &[command, &["--device=cuda"]].concat());
            let said = stderr(&output);
            assert_eq!((output.status.code(), said.lines().count()), (Some(1), 1), "{said}");
            assert!(said.contains(words), "{said}");
            has_no_words_of_libtorch(&said);
        }
    }
}
