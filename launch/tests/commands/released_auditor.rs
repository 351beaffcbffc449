//! A program that knows only the crates of protocol 16 audits the rounds of a real peer.
#![allow(deprecated)]

use std::sync::Arc;
use std::time::Instant;

use coordinatorless::chain::audits::{AuditTask, sketched_steps};
use coordinatorless::net::BlobsAtRest;
use coordinatorless::node::{ModelSource, RecordWithShards};
use coordinatorless::types::{Finding, Hash, Round};
use gradient_verify::noise::NoiseMemory;
use gradient_verify::{Audit, Examiner, ReplayError, examine, judge, replay};
use murmur::peer::context::{RunContext, batch_indices};
use observer::commands::ledger;
use observer::peer_dir::PeerDir;

use crate::common::{events, leave, murmur, stderr, tiny_run, until, up, wait};

/// Trains three rounds, with a snapshot after the second. Returns two findings for each round: that of the honest work, and
/// that of work with half the assigned learning rate, whose first step is right. `None` is an error that blames nobody.
fn findings(set: &str) -> Vec<[Option<Finding>; 2]> {
    let home = tempfile::tempdir().unwrap();
    tiny_run(home.path());
    let line = format!("train run.toml --rounds=3 --threads=1 --dir=a --set=timing.train_secs=600 --set={set}");
    let output = murmur(home.path(), &Vec::from_iter(line.split(' ')));
    assert!(output.status.success(), "{}", stderr(&output));

    trainer::local_round::set_threads(1);
    let dir = PeerDir::new(home.path().join("a"));
    let (agreed, records) = (dir.agreed_config().unwrap(), ledger::open_records(dir.path()).unwrap());
    let mut state = ledger::first_state(&dir, &agreed, &records.store).unwrap();
    let context = RunContext::open(agreed, &dir, 1).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let blobs = runtime.block_on(BlobsAtRest::open(&dir.path().join("blobs"))).unwrap();
    let blob = |hash: &Hash| runtime.block_on(blobs.get(*hash)).unwrap_or_default();
    let mut source = ModelSource {
        snapshot: None,
        round: Round(0),
        records: Vec::new(),
    };
    let mut found = Vec::new();
    for round in [1, 2, 3].map(Round) {
        let decided = Arc::new(records.store.record(round).unwrap().unwrap());
        let contribution = decided.record.contributions[0].clone();
        let order = AuditTask {
            work: state.training_task(&context.config, &contribution.member, 0),
            contribution,
            draw: 0,
            selection: None,
            accusation: None,
            leaf_seed: [0; 32],
        };
        let params = context.rebuild(source.clone()).unwrap();
        found.push([1.0, 2.0].map(|rate| finding(&context, &order, &params, &|hash| blob(hash).to_vec(), rate)));
        let shards = vec![order.contribution.commit.shards.iter().map(blob).collect()];
        source.records.push(RecordWithShards { decided, shards });
        state = ledger::replay(&context.config, &records.store, state, round, |_, _, _, _| ()).unwrap();
    }
    found
}

/// Returns what both `examine` and `replay` find if the assigned learning rate is `rate` times the member's.
fn finding(
    context: &RunContext,
    order: &AuditTask,
    params: &[f32],
    blob: &dyn Fn(&Hash) -> Vec<u8>,
    rate: f64,
) -> Option<Finding> {
    let mut settings = context.settings(order.work.branch, order.work.round).unwrap();
    settings.training.optimizer.lr *= rate;
    let (commit, bound) = (&order.contribution.commit, context.config.verification.max_distance);
    let shards = Vec::from_iter(commit.shards.iter().map(blob));
    let batches = Vec::from_iter(batch_indices(&order.work.batches));
    let [examined, replayed] = [true, false].map(|examines| {
        let audit = Audit {
            model: &mut context.model_on(tch::Device::Cpu).unwrap(),
            training: &settings.training,
            codec: &settings.codec,
            params: params.to_vec(),
            order,
            batches: &mut |step| context.batch(batches[step as usize], Instant::now()).ok(),
            shards: &Vec::from_iter(shards.iter().map(Vec::as_slice)),
            leaves: None,
            accumulator_before: &blob(&commit.accumulator_before),
            accumulator_after: &blob(&commit.accumulator_after),
            accumulator_zero: context.config.verification.accumulator_zero,
        };
        let examiner = Examiner::<ReplayError> {
            bound,
            sketched_steps: sketched_steps(&context.config) as usize,
            seed: 1,
            memory: &mut NoiseMemory::default(),
            params: &mut || Ok(params.to_vec()),
        };
        let found = match examines {
            true => examine(audit, examiner).map(|found| found.verdict(order).unwrap().finding),
            false => replay(audit).map(|found| judge(&found, bound)),
        };
        if let Err(error) = &found {
            assert!(
                !error.blames_member() && error.to_string().contains("first_momentum"),
                "{error}"
            );
        }
        found.ok()
    });
    assert_eq!(examined, replayed);
    examined
}

const RIGHT: [Option<Finding>; 2] = [Some(Finding::Match), Some(Finding::Mismatch)];

#[test]
fn it_judges_only_those_rounds_of_a_default_run_that_have_no_first_momentum() {
    assert_eq!(findings("name=default"), [RIGHT, [None; 2], RIGHT]);
}

#[test]
fn it_judges_every_round_of_a_run_without_a_first_momentum() {
    for set in ["protocol=16", "training.scale.first_momentum=0"] {
        assert_eq!(findings(set), [RIGHT; 3], "{set}");
    }
}

#[test]
fn it_gets_the_batches_that_members_train_on_after_an_amendment() {
    let home = tempfile::tempdir().unwrap();
    let home = home.path();
    tiny_run(home);
    let peer = up(home, "a", &["new", "run.toml"]);
    wait(home, "a", &["round>=1"]);
    let line = "propose --dir a --yes --reason test --set training.batch_sequences=4";
    let output = murmur(home, &Vec::from_iter(line.split(' ')));
    assert!(output.status.success(), "{}", stderr(&output));
    until(home, "the amendment", 150, || {
        !events(home, "a", "amendment_passed").is_empty()
    });
    leave(home, "a", peer);

    let dir = PeerDir::new(home.join("a"));
    let (agreed, records) = (dir.agreed_config().unwrap(), ledger::open_records(dir.path()).unwrap());
    let first = ledger::first_state(&dir, &agreed, &records.store).unwrap();
    let context = RunContext::open(agreed, &dir, 1).unwrap();
    let batch = |index| context.batch(index, Instant::now()).unwrap();
    let early = batch(1);
    let last = ledger::replay(&context.config, &records.store, first, Round(u64::MAX), |_, _, _, _| ());
    context.charters().note(&last.unwrap());
    let read = |index| context.text.train(index, Instant::now()).unwrap();
    let late = Vec::from_iter(context.sequences(1_000_000).map(read));
    assert_eq!((early.len(), late.len()), (2, 4));
    assert_eq!((batch(1), batch(1_000_000)), (early, late));
}
