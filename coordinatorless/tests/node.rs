//! One node over a real store and a real endpoint, with a trainer that has no model and only reports what it was asked
//! for.
#![allow(clippy::unwrap_used)]

#[path = "node/newcomers.rs"]
mod newcomers;
#[path = "node/past.rs"]
mod past;
#[path = "node/sums.rs"]
mod sums;

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coordinatorless::chain::{ChainState, members};
use coordinatorless::config::{
    DataConfig, MembershipConfig, PROTOCOL, RewardConfig, RunConfig, StorageConfig, TimingConfig, VerificationConfig,
};
use coordinatorless::net::{Net, NetConfig, NetEvent, Relay, Request, Response};
use coordinatorless::node::{
    self, Command, Node, NodeConfig, Stop, TrainedRound, TrainerCommand, TrainerEvent, TrainerHandle, join,
};
use coordinatorless::protocol::event::{Effect, EncodedUpdate, Event, Timer};
use coordinatorless::protocol::{Setup, State, history_window};
use coordinatorless::store::Store;
use coordinatorless::ticket::Ticket;
use coordinatorless::types::{Branch, CertifiedRecord, Hash, Micros, Round, Trace};
use coordinatorless::wire::{Keys, Scheme};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

const SECRET: [u8; 32] = [7; 32];
const SOON: Duration = Duration::from_secs(20);

fn keys() -> Keys {
    Keys::new(SECRET, Scheme::Ed25519)
}

/// A run among friends with one founder, whose rounds end after a second.
fn run() -> RunConfig {
    let keys = keys();
    RunConfig {
        protocol: PROTOCOL,
        name: "node".into(),
        nonce: "0".into(),
        data: DataConfig {
            manifest: Hash::of(b"data"),
            sequences: 1 << 30,
            seq_len: 256,
            batch_sequences: 4,
            tokenizer: "bytes".into(),
            mirrors: Vec::new(),
        },
        timing: TimingConfig {
            train_secs: 0.5,
            collect_secs: 1.0,
            fetch_secs: 0.5,
            ..TimingConfig::default()
        },
        membership: MembershipConfig::default(),
        verification: VerificationConfig {
            speed_test_secs: 0.0,
            ..VerificationConfig::default()
        },
        rewards: RewardConfig::default(),
        storage: StorageConfig::default(),
        model: toml::Table::new(),
        training: toml::Table::new(),
        genesis: vec![members::founder(&keys)],
    }
}

/// The root that this trainer reports for the model after a round.
fn root(round: Round) -> Hash {
    Hash::of(&round.0.to_le_bytes())
}

/// The disk of a peer that was killed between two writes: its records, and the write-ahead log since the last record.
struct Disk {
    records: Vec<(Arc<CertifiedRecord>, Arc<ChainState>)>,
    log: Vec<Vec<u8>>,
}

/// The founder's protocol state after the records in `chain`, with this write-ahead log.
fn founder(config: &RunConfig, chain: ChainState, log: Vec<Vec<u8>>) -> State {
    State::new(Setup {
        config: Arc::new(config.clone()),
        keys: keys(),
        chain,
        history: Vec::new(),
        wal: Some(log),
        join: None,
        sequence: 1,
        last_round: None,
        cache: None,
    })
}

/// Runs the founder's protocol until it decides `round`, and returns its disk just before it stores that record.
fn killed_while_deciding(config: &RunConfig, round: Round) -> Disk {
    let mut state = founder(config, ChainState::genesis(config), Vec::new());
    let mut left = Disk {
        records: Vec::new(),
        log: Vec::new(),
    };
    let mut timers: BTreeMap<Timer, Micros> = BTreeMap::new();
    let mut now = 0;
    let mut effects: VecDeque<Effect> = state.start(now).into();
    effects.extend(state.handle(now, applied(Branch::default(), Round(0))));
    loop {
        while let Some(effect) = effects.pop_front() {
            match effect {
                Effect::Persist(entry) => left.log.push(entry),
                Effect::Store { decided, .. } if decided.record.slot.round == round => return left,
                Effect::Store { decided, state, .. } => left.records.push((decided, state)),
                Effect::ClearWal => left.log.clear(),
                Effect::SetTimer(timer, at) => drop(timers.insert(timer, at)),
                Effect::CancelTimer(timer) => drop(timers.remove(&timer)),
                Effect::Apply(decided) => {
                    let slot = decided.record.slot;
                    effects.extend(state.handle(now, applied(slot.branch, slot.round)));
                }
                _ => {}
            }
        }
        let (timer, at) = timers
            .iter()
            .min_by_key(|(_, at)| **at)
            .map(|(timer, at)| (*timer, *at))
            .unwrap();
        timers.remove(&timer);
        now = at.max(now);
        assert!(now < round.0 * 10_000_000, "a round of a second takes no ten");
        effects.extend(state.handle(now, Event::Timer(timer)));
    }
}

fn applied(branch: Branch, round: Round) -> Event {
    Event::Applied {
        branch,
        round,
        model_root: root(round),
    }
}

impl Disk {
    fn write(&self, dir: &Path) {
        let store = Store::open(dir).unwrap();
        for (decided, state) in &self.records {
            store.put(decided, &state.to_bytes()).unwrap();
        }
        for entry in &self.log {
            store.wal_append(entry).unwrap();
        }
    }
}

/// A trainer without tensors: reports each model as ready at once, and before that tells the test the model's round.
fn report_all_as_applied(
    orders: std::sync::mpsc::Receiver<TrainerCommand>,
    done: mpsc::Sender<TrainerEvent>,
    told: mpsc::Sender<Round>,
) {
    for order in orders {
        let (epoch, branch, round) = match order {
            TrainerCommand::Load { epoch, branch, source } => {
                let last = source.records.last().map(|step| step.decided.record.slot.round);
                (epoch, branch, last.unwrap_or(source.round))
            }
            TrainerCommand::Apply { epoch, record, .. } => {
                let slot = record.decided.record.slot;
                (epoch, slot.branch, slot.round)
            }
            _ => continue,
        };
        let answer = TrainerEvent::Applied {
            epoch,
            branch,
            round,
            model_root: root(round),
            snapshot: None,
        };
        if told.blocking_send(round).is_err() || done.blocking_send(answer).is_err() {
            return;
        }
    }
}

async fn net_in(dir: &Path, config: &RunConfig, secret: [u8; 32]) -> (Net, mpsc::Receiver<NetEvent>) {
    let net = NetConfig {
        secret,
        run: config.id(),
        bind: Some(([127, 0, 0, 1], 0).into()),
        relay: Relay::None,
        dht: None,
        dir: dir.to_owned(),
        max_upload: None,
        max_download: None,
        known: Vec::new(),
    };
    Net::start(net, Default::default()).await.unwrap()
}

/// The trainer's and the user's ends of a node's channels.
struct Ends {
    orders: std::sync::mpsc::Receiver<TrainerCommand>,
    done: mpsc::Sender<TrainerEvent>,
    _user: mpsc::Sender<Command>,
}

async fn node_in(dir: &Path, config: RunConfig) -> (Node, Ends) {
    node_of(SECRET, dir, config).await
}

async fn node_of(secret: [u8; 32], dir: &Path, config: RunConfig) -> (Node, Ends) {
    let (net, events) = net_in(dir, &config, secret).await;
    let (work, orders) = std::sync::mpsc::channel();
    let (done, answers) = mpsc::channel(64);
    let (_user, commands) = mpsc::channel(1);
    let (notices, _notices) = mpsc::channel(4096);
    let (status, _status) = watch::channel(None);
    let node = Node {
        options: Default::default(),
        config: NodeConfig {
            run: Arc::new(config),
            secret,
            payout_address: String::new(),
            accumulator_bytes: 4096,
            opens_leaves: false,
            shared_files: Vec::new(),
            snapshots: dir.join("snapshots"),
            accumulators: Vec::new(),
            last_round: None,
        },
        store: Arc::new(Store::open(dir).unwrap()),
        net,
        events,
        trainer: TrainerHandle {
            commands: work,
            events: answers,
            stop: Stop::default(),
            check: Arc::new(|_, _| Ok(())),
            check_speed: Arc::new(|_, _| Ok(())),
        },
        commands,
        notices,
        status,
    };
    (node, Ends { orders, done, _user })
}

/// After a restart, the votes in the write-ahead log may decide a record (R19) before the peer has loaded any model.
/// The peer must apply that record, too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_that_the_log_decides_at_the_start_is_applied() {
    let config = run();
    let left = killed_while_deciding(&config, Round(4));
    let last = (*left.records.last().unwrap().1).clone();
    let decides =
        |effect: &Effect| matches!(effect, Effect::Store { decided, .. } if decided.record.slot.round == Round(4));
    let begun = founder(&config, last, left.log.clone()).start(0);
    assert!(begun.iter().any(decides), "the log alone decides it");
    let dir = tempfile::tempdir().unwrap();
    left.write(dir.path());

    let (node, Ends { orders, done, _user }) = node_in(dir.path(), config).await;
    let (told, mut models) = mpsc::channel(64);
    let trainer = std::thread::spawn(move || report_all_as_applied(orders, done, told));
    let mut running = tokio::spawn(node.run());
    let mut rounds = Vec::new();
    while rounds.last().is_none_or(|last| *last < Round(5)) {
        tokio::select! {
            round = timeout(SOON, models.recv()) => rounds.push(round.expect("a model is asked for soon").unwrap()),
            ended = &mut running => panic!("it stopped by itself: {ended:?}"),
        }
    }
    drop(models);
    running.abort();
    let _ = running.await;
    trainer.join().unwrap();
    let next: Vec<Round> = rounds.iter().skip(1).map(|round| round.previous()).collect();
    assert_eq!(
        rounds[..rounds.len() - 1],
        next,
        "each model is that after the one before it"
    );
    assert!(rounds[0] < Round(4), "{rounds:?}");
}

/// The only shard of the founder's contribution to a round.
fn shard(round: Round) -> Bytes {
    round.0.to_be_bytes().to_vec().into()
}

/// Does the trainer's work until the model is that after `last`. Calls `each` with every command before it answers.
/// Training takes `pause`; without a pause, the trainer only applies records.
fn work_until(dir: &Path, ends: &Ends, last: Round, pause: Option<Duration>, mut each: impl FnMut(&TrainerCommand)) {
    let write = |name: String, bytes: &[u8]| {
        std::fs::write(dir.join(&name), bytes).unwrap();
        dir.join(name)
    };
    loop {
        let order = ends.orders.recv_timeout(SOON).expect("the node goes on");
        each(&order);
        let (epoch, round, snapshot) = match (order, pause) {
            (TrainerCommand::Load { epoch, source, .. }, _) => {
                (epoch, Round(source.round.0 + source.records.len() as u64), false)
            }
            (
                TrainerCommand::Apply {
                    epoch,
                    record,
                    snapshot,
                },
                _,
            ) => (epoch, record.decided.record.slot.round, snapshot),
            (TrainerCommand::Train { task, .. }, Some(pause)) => {
                std::thread::sleep(pause);
                let (branch, round, trace) = (task.branch, task.round, Trace::default());
                let update = EncodedUpdate {
                    shards: vec![Hash::of(&shard(round))],
                    len: 8,
                    tokens: 1024,
                    loss_micros: 1,
                    trace_root: trace.root(),
                    accumulator_before: task.accumulator,
                    accumulator_after: Hash::of(&[0; 4096]),
                };
                let result = Ok(TrainedRound {
                    update,
                    shards: vec![shard(round)],
                    accumulator: write("accumulator".into(), &[0; 4096]),
                    trace,
                });
                ends.done
                    .blocking_send(TrainerEvent::Trained { branch, round, result })
                    .unwrap();
                continue;
            }
            _ => continue,
        };
        let answer = TrainerEvent::Applied {
            epoch,
            branch: 0,
            round,
            model_root: root(round),
            snapshot: snapshot.then(|| write(format!("{}.safetensors", root(round)), &round.0.to_le_bytes())),
        };
        ends.done.blocking_send(answer).unwrap();
        if round >= last {
            return;
        }
    }
}

/// Work on the disk waits here for the runtime's only blocking thread, as it would for a large snapshot.
#[test]
fn rounds_go_on_while_a_snapshot_waits_for_the_disk() {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.max_blocking_threads(1).enable_all().build().unwrap();
    let (dir, mut config) = (tempfile::tempdir().unwrap(), run());
    config.storage.snapshot_rounds = 1;
    let (node, ends) = runtime.block_on(node_in(dir.path(), config));
    let store = node.store.clone();
    runtime.spawn(node.run());
    work_until(dir.path(), &ends, Round(0), None, |_| ());
    let (release, held) = std::sync::mpsc::channel::<()>();
    runtime.spawn_blocking(move || held.recv());
    work_until(dir.path(), &ends, Round(3), None, |_| ());
    assert_eq!(node::snapshots(&store), []);
    drop(release);
    let began = std::time::Instant::now();
    while node::snapshots(&store).len() < 3 {
        assert!(began.elapsed() < SOON, "the snapshots are listed in the end");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Lets the founder train three rounds, and starts it again as a node that streams. Then calls `check` with its network,
/// the source of its model, and a function that trains up to a round.
fn restarted_streaming(check: impl FnOnce(&tokio::runtime::Runtime, &Net, node::ModelSource, &dyn Fn(u64))) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (dir, mut config) = (tempfile::tempdir().unwrap(), run());
    (config.storage.snapshot_rounds, config.verification.audit_permille) = (6, 0);
    (config.timing.train_secs, config.timing.collect_secs) = (10.0, 15.0);
    let (node, ends) = runtime.block_on(node_in(dir.path(), config.clone()));
    let running = runtime.spawn(node.run());
    work_until(dir.path(), &ends, Round(3), Some(Duration::ZERO), |_| ());
    drop(ends);
    let _ = runtime.block_on(running).unwrap();
    drop(runtime);

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (node, ends) = runtime.block_on(node_in(dir.path(), config));
    let (net, mut loaded) = (node.net.clone(), None);
    runtime.spawn(node.run());
    work_until(dir.path(), &ends, Round(3), None, |order| {
        if let TrainerCommand::Load { source, .. } = order {
            loaded = Some(source.clone());
        }
    });
    let train = |last| work_until(dir.path(), &ends, Round(last), Some(Duration::from_secs(1)), |_| ());
    check(&runtime, &net, loaded.unwrap(), &train);
}

#[test]
fn a_streaming_node_gives_the_contributions_one_record_at_a_time() {
    restarted_streaming(|runtime, net, source, _| {
        assert!(source.records.len() >= 3);
        for step in source.records {
            assert!(step.shards.is_empty());
            let round = step.decided.record.slot.round;
            let read = runtime.block_on(node::read_record(net, step.decided, &[])).unwrap();
            assert_eq!(read.shards, [[shard(round)]]);
        }
    });
}

#[test]
#[ignore = "nightly"]
fn contributions_stay_for_as_long_as_the_trainer_has_their_record() {
    restarted_streaming(|runtime, net, mut source, train| {
        source.records.truncate(1);
        let has = |round| runtime.block_on(net.has(Hash::of(&shard(Round(round)))));
        train(56);
        assert_eq!((has(1), has(2)), (true, false));
    });
}

/// The peer of the ticket gives 100 records, fails once, gives 100 more, and fails for good until the second attempt.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_join_fetches_each_record_once_and_leaves_few_to_check_again() {
    let (mut config, dirs) = (run(), [(); 2].map(|()| tempfile::tempdir().unwrap()));
    config.membership.evict_after_rounds = 1000;
    let chain = killed_while_deciding(&config, Round(301)).records;
    let (member, mut requests) = net_in(dirs[0].path(), &config, SECRET).await;
    let (joiner, _events) = net_in(dirs[1].path(), &config, [8; 32]).await;
    joiner.know(member.addr().await);
    let ticket = Ticket {
        run: config.id(),
        checkpoint: (0, Round(150), chain[149].0.record.hash()),
        peers: Vec::new(),
    };
    let sent = Arc::new(AtomicU64::new(0));
    let counter = sent.clone();
    tokio::spawn(async move {
        let mut failures = vec![101, 201, 201];
        while let Some(event) = requests.recv().await {
            let NetEvent::Request { request, reply, .. } = event else {
                continue;
            };
            let response = match request {
                Request::Records { from, .. } if failures.first() == Some(&from.0) => {
                    failures.remove(0);
                    Response::Unknown
                }
                Request::Records { from, .. } => {
                    let some = chain.iter().skip(from.0 as usize - 1).take(20);
                    counter.fetch_add(some.len() as u64, Ordering::Relaxed);
                    Response::Records(some.map(|(decided, _)| (**decided).clone()).collect())
                }
                _ => Response::Unknown,
            };
            let _ = reply.send(response);
        }
    });
    let (store, peers, mut told) = (Store::open(dirs[1].path()).unwrap(), [member.id()], Vec::new());
    let mut progress = |done: Round, all: Round| told.push((done.0, all.0));
    let first = join::chain_with_progress(&joiner, &store, &config, &ticket, &peers, &mut progress).await;
    assert!(matches!(first, Err(join::JoinError::NobodyAnswers { .. })), "{first:?}");
    assert_eq!((told[0], told.last()), ((20, 150), Some(&(200, 200))));
    let second = join::chain_with_progress(&joiner, &store, &config, &ticket, &peers, &mut |_, _| ()).await;
    assert_eq!((second.unwrap(), sent.load(Ordering::Relaxed)), (Round(300), 300));
    // The node starts from this state, and checks the records after it.
    let from = 300 - history_window(&config);
    let (kept, _) = store.state_at_or_below(Round(from)).unwrap().unwrap();
    assert!(kept.0 + 64 > from, "{kept}");
}
