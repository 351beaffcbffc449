//! Four nodes sum by slice over real connections, and one of them lies.

use std::sync::OnceLock;

use coordinatorless::chain::members::MemberStatus;
use coordinatorless::chain::slices::to_index;
use coordinatorless::node::{SumError, Summer};
use coordinatorless::types::Slot;

use super::*;

/// A wrong sum: its summer's position, its round and its slice.
type Lie = (usize, Round, usize);

/// Sums by hashing the pieces. The run's first sum is wrong, whichever peer the draw has given that seat. A peer that got all sums
/// wrong would accuse the honest ones, and might be banned for that before it has had a seat.
struct Hashing {
    position: usize,
    lie: Arc<OnceLock<Lie>>,
}

impl Summer for Hashing {
    fn check_piece(&self, _: Slot, _: usize, _: &Bytes) -> Result<(), SumError> {
        Ok(())
    }

    fn check_sum(&self, _: Slot, _: usize, _: &[Bytes]) -> Result<(), SumError> {
        Ok(())
    }

    fn sum(&self, slot: Slot, slice: usize, pieces: &[(u64, Bytes)]) -> Result<Vec<Bytes>, SumError> {
        let this = (self.position, slot.round, slice);
        let salt: &[u8] = if *self.lie.get_or_init(|| this) == this {
            b"lie"
        } else {
            b""
        };
        let all: Vec<&[u8]> = pieces.iter().map(|(_, piece)| &piece[..]).chain([salt]).collect();
        Ok(vec![Hash::of(&all.concat()).0.to_vec().into()])
    }
}

/// Trains four pieces in each round, and applies records that have all their sums.
fn train(dir: &Path, peer: u8, ends: &Ends) {
    let (accumulator, trace) = (dir.join("accumulator"), Trace::default());
    std::fs::write(&accumulator, [0; 4096]).unwrap();
    for order in &ends.orders {
        let (epoch, branch, round) = match order {
            TrainerCommand::Load { epoch, branch, source } => {
                (epoch, branch, Round(source.round.0 + source.records.len() as u64))
            }
            TrainerCommand::Apply { epoch, record, .. } => {
                let decided = &record.decided.record;
                assert_eq!(record.shards.len(), decided.sums().len());
                (epoch, decided.slot.branch, decided.slot.round)
            }
            TrainerCommand::Train { task, .. } => {
                let pieces = (0..4).map(|slice| format!("{peer} {} {slice}", task.round).into_bytes());
                let pieces: Vec<Vec<u8>> = pieces.collect();
                let index = to_index(&pieces);
                let update = EncodedUpdate {
                    shards: vec![Hash::of(&index)],
                    len: 32,
                    tokens: 1024,
                    loss_micros: 1,
                    trace_root: trace.root(),
                    accumulator_before: task.accumulator,
                    accumulator_after: Hash::of(&[0; 4096]),
                };
                let result = Ok(TrainedRound {
                    update,
                    shards: std::iter::once(index).chain(pieces).map(Bytes::from).collect(),
                    accumulator: accumulator.clone(),
                    trace: trace.clone(),
                });
                let (branch, round) = (task.branch, task.round);
                let _gone = ends.done.blocking_send(TrainerEvent::Trained { branch, round, result });
                continue;
            }
            _ => continue,
        };
        let _gone = ends.done.blocking_send(TrainerEvent::Applied {
            epoch,
            branch,
            round,
            model_root: root(round),
            snapshot: None,
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lying_summer_is_convicted_and_the_others_go_on() {
    let all = [1, 2, 3, 4].map(|peer| Keys::new([peer; 32], Scheme::Ed25519));
    let mut config = run();
    config.genesis = all.iter().map(members::founder).collect();
    config.genesis.sort();
    let scale = toml::toml! { scale = { slices_from = 1, slices = 4, sum_bytes = 32 } };
    config.training.extend(scale);
    (config.verification.audit_permille, config.verification.verdict_rounds) = (0, 32);
    (config.timing.train_secs, config.timing.collect_secs) = (4.0, 5.0);
    let (home, mut nodes) = (tempfile::tempdir().unwrap(), Vec::new());
    for peer in 1..=4 {
        let dir = home.path().join(peer.to_string());
        std::fs::create_dir(&dir).unwrap();
        let (node, ends) = node_of([peer; 32], &dir, config.clone()).await;
        std::thread::spawn(move || train(&dir, peer, &ends));
        nodes.push(node);
    }
    for node in &nodes {
        let addr = node.net.addr().await;
        nodes.iter().for_each(|other| other.net.know(addr.clone()));
    }
    let mut statuses: Vec<_> = nodes.iter().map(|node| node.status.subscribe()).collect();
    let (lie, mut running) = (Arc::new(OnceLock::new()), tokio::task::JoinSet::new());
    for (position, node) in nodes.into_iter().enumerate() {
        let summer = Arc::new(Hashing {
            position,
            lie: lie.clone(),
        });
        let mut node = node;
        node.options.summer = Some(summer);
        running.spawn(node.run());
    }
    timeout(6 * SOON, statuses[0].wait_for(|_| lie.get().is_some()))
        .await
        .unwrap()
        .unwrap();
    let liar = lie.get().unwrap().0;
    let honest = (liar + 1) % all.len();
    let has_gone_on = |status: &Option<node::NodeStatus>| {
        let account = |at: usize| status.as_ref()?.chain.ledger.get(&all[at].id());
        let both = account(honest).zip(account(liar));
        both.is_some_and(|(honest, liar)| liar.convicted > Round(0) && honest.rounds >= liar.rounds + 3)
    };
    let last = timeout(6 * SOON, statuses[honest].wait_for(has_gone_on))
        .await
        .unwrap()
        .unwrap();
    let chain = &last.as_ref().unwrap().chain;
    assert_eq!(chain.member(&all[liar].id()).unwrap().status, MemberStatus::Banned);
    for id in all.iter().map(Keys::id).filter(|id| *id != all[liar].id()) {
        assert!(chain.is_active(&id) && chain.ledger.get(&id).unwrap().strikes == 0);
    }
}
