//! The victim: a run of real nodes on the loopback interface. Their trainer has no model: it answers at once.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use coordinatorless::chain::members::{MemberStatus, founder};
use coordinatorless::config::{
    DataConfig, GenesisMember, MembershipConfig, PROTOCOL, RewardConfig, RunConfig, StorageConfig, TimingConfig,
    VerificationConfig,
};
use coordinatorless::net::{Net, NetConfig, Relay};
use coordinatorless::node::{
    self, Command, Node, NodeConfig, NodeStatus, Stop, TrainedRound, TrainerCommand, TrainerEvent,
};
use coordinatorless::notice::Notice;
use coordinatorless::protocol::event::EncodedUpdate;
use coordinatorless::store::Store;
use coordinatorless::types::{Branch, Finding, Hash, PeerId, Round, RunId, Slot, Trace, Verdict};
use coordinatorless::wire::{Keys, Scheme};
use iroh::EndpointAddr;
use tempfile::TempDir;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::entries::Pretended;
use crate::stranger::SOON;

/// The accumulator file that [`train`] writes. In a real run, it holds what a member has learned but not sent yet.
const ACCUMULATOR: &[u8] = &[7; 4096];

/// The key of an honest peer.
pub fn honest(seed: u8) -> Keys {
    Keys::new([seed; 32], Scheme::Ed25519)
}

/// The configuration of a run among friends. Its first members have the keys `honest(1)` to `honest(founders)`.
pub fn run_of(founders: u8) -> RunConfig {
    let mut genesis: Vec<GenesisMember> = (1..=founders).map(|seed| founder(&honest(seed))).collect();
    genesis.sort();
    RunConfig {
        protocol: PROTOCOL,
        name: "victim".into(),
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
            collect_secs: 5.0,
            fetch_secs: 2.0,
            ..TimingConfig::default()
        },
        membership: MembershipConfig::default(),
        verification: VerificationConfig {
            audit_permille: 0,
            ..VerificationConfig::default()
        },
        rewards: RewardConfig::default(),
        storage: StorageConfig {
            snapshot_rounds: 8,
            ..StorageConfig::default()
        },
        model: toml::Table::new(),
        training: toml::Table::new(),
        genesis,
    }
}

/// A peer's work and line.
#[derive(Clone, Copy)]
pub struct Load {
    /// The number of shards in a contribution. With 0, the peer does not train.
    pub shards: u8,
    /// The length of a shard, in units of 40 bytes.
    pub repeats: usize,
    pub max_upload: Option<u64>,
}

/// One honest peer at work.
pub struct Peer {
    pub id: PeerId,
    pub net: Net,
    pub addr: EndpointAddr,
    pub run: RunId,
    pub dir: TempDir,
    status: watch::Receiver<Option<NodeStatus>>,
    notices: Arc<Mutex<Vec<Notice>>>,
    node: JoinHandle<()>,
    _user: mpsc::Sender<Command>,
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.node.abort();
    }
}

impl Peer {
    /// Starts a peer with this key. `trains`: whether it does its work, or only sends heartbeats.
    pub async fn start(config: &RunConfig, seed: u8, known: Vec<EndpointAddr>, trains: bool) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), config, seed, known, trains).await
    }

    pub async fn start_in(dir: TempDir, config: &RunConfig, seed: u8, known: Vec<EndpointAddr>, trains: bool) -> Self {
        let load = Load {
            shards: trains.into(),
            repeats: 1,
            max_upload: None,
        };
        Self::start_with(dir, config, seed, known, load).await
    }

    pub async fn start_with(dir: TempDir, config: &RunConfig, seed: u8, known: Vec<EndpointAddr>, load: Load) -> Self {
        let secret = honest(seed).secret();
        let net = NetConfig {
            secret,
            run: config.id(),
            bind: Some(([127, 0, 0, 1], 0).into()),
            relay: Relay::None,
            dht: None,
            dir: dir.path().to_owned(),
            max_upload: load.max_upload,
            max_download: None,
            known,
        };
        let (net, events) = Net::start(net, Default::default()).await.unwrap();
        let (work, tasks) = std::sync::mpsc::channel();
        let (done, answers) = mpsc::channel(64);
        let (user, commands) = mpsc::channel(1);
        let (notices, mut news) = mpsc::channel(4096);
        let (status_sender, status) = watch::channel(None);
        let snapshots = dir.path().join("snapshots");
        std::fs::create_dir_all(&snapshots).unwrap();
        let folder = snapshots.clone();
        std::thread::spawn(move || train(&folder, PeerId(honest(seed).id().0), load, tasks, done));
        let mut node = Node {
            options: Default::default(),
            config: NodeConfig {
                run: Arc::new(config.clone()),
                secret,
                payout_address: String::new(),
                accumulator_bytes: ACCUMULATOR.len() as u64,
                opens_leaves: false,
                shared_files: Vec::new(),
                snapshots,
                accumulators: Vec::new(),
                last_round: None,
            },
            store: Arc::new(Store::open(dir.path()).unwrap()),
            net: net.clone(),
            events,
            trainer: node::TrainerHandle {
                commands: work,
                events: answers,
                stop: Stop::default(),
                check: Arc::new(|_, _| Ok(())),
                check_speed: Arc::new(|_, _| Ok(())),
            },
            commands,
            notices,
            status: status_sender,
        };
        let heard = Arc::<Mutex<Vec<Notice>>>::default();
        let log = heard.clone();
        tokio::spawn(async move {
            while let Some(notice) = news.recv().await {
                log.lock().unwrap().push(notice);
            }
        });
        if config.to_typed().steering.open {
            node.options.lottery = Some(Arc::new(Pretended(net.id())));
        }
        let running = node.run();
        Self {
            addr: net.addr().await,
            run: config.id(),
            id: net.id(),
            net,
            dir,
            status,
            notices: heard,
            node: tokio::spawn(async move {
                if let Err(error) = running.await {
                    println!("a peer stopped: {error}");
                }
            }),
            _user: user,
        }
    }

    /// The last decided round.
    pub fn round(&self) -> Round {
        let status = self.status.borrow();
        status.as_ref().map_or(Round(0), |status| status.chain.agreed.round)
    }

    /// The slot (run, branch and round) that a new peer names in its messages.
    pub fn slot(&self) -> Slot {
        // Borrows only once: a second borrow would wait for the node's next write, which waits for the first borrow.
        let status = self.status.borrow();
        let agreed = status.as_ref().map(|status| &status.chain.agreed);
        Slot {
            run: self.run,
            branch: agreed.map_or(Branch::default(), |agreed| agreed.branch),
            round: agreed.map_or(Round(0), |agreed| agreed.round),
            view: 0,
        }
    }

    /// Whether `id` is an active member, which is expected to work.
    pub fn has_active_member(&self, id: PeerId) -> bool {
        let status = self.status.borrow();
        let member = status.as_ref().and_then(|status| status.chain.member(&id));
        member.is_some_and(|member| member.status == MemberStatus::Active)
    }

    /// The number of reports to the user so far that `pick` accepts.
    pub fn heard(&self, pick: impl Fn(&Notice) -> bool) -> usize {
        self.notices
            .lock()
            .unwrap()
            .iter()
            .filter(|notice| pick(notice))
            .count()
    }

    /// Waits until the peer has decided `more` rounds, and returns the time that took.
    pub async fn decides(&self, more: u64) -> Duration {
        let (began, first) = (Instant::now(), self.round().0);
        until(&format!("{more} rounds are decided"), || self.round().0 >= first + more).await;
        began.elapsed()
    }
}

/// Starts the first members of a run, and waits for its first rounds.
pub async fn start(config: &RunConfig) -> Vec<Peer> {
    let (mut peers, mut known) = (Vec::<Peer>::new(), Vec::new());
    for seed in 1..=config.genesis.len() as u8 {
        let peer = Peer::start(config, seed, known.clone(), true).await;
        known.push(peer.addr.clone());
        peers.push(peer);
    }
    peers[0].decides(3).await;
    peers
}

/// Waits until `holds` returns true, for at most [`SOON`].
pub async fn until(what: &str, holds: impl Fn() -> bool) {
    let waiting = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(SOON, waiting)
        .await
        .unwrap_or_else(|_| panic!("{what}: not within {SOON:?}"));
}

/// A trainer without tensors. The model after a round is that round's number, and a contribution names its author.
fn train(
    snapshots: &Path,
    me: PeerId,
    load: Load,
    commands: std::sync::mpsc::Receiver<TrainerCommand>,
    done: mpsc::Sender<TrainerEvent>,
) {
    let accumulator = snapshots.join("accumulator");
    if let Err(error) = std::fs::write(&accumulator, ACCUMULATOR) {
        return println!("a trainer has no folder: {error}");
    }
    for command in commands {
        let answer = match command {
            TrainerCommand::Load { epoch, branch, source } => {
                let last = source.records.last().map(|step| step.decided.record.slot.round);
                applied(epoch, branch, last.unwrap_or(source.round), None)
            }
            TrainerCommand::Apply {
                epoch,
                record,
                snapshot,
            } => {
                let slot = record.decided.record.slot;
                applied(epoch, slot.branch, slot.round, snapshot.then_some(snapshots))
            }
            TrainerCommand::Train { task, .. } if load.shards > 0 => {
                let unit = |at: u8| [&me.0[..], &(task.round.0 + (u64::from(at) << 32)).to_le_bytes()].concat();
                let shards: Vec<Bytes> = (0..load.shards)
                    .map(|at| unit(at).repeat(load.repeats).into())
                    .collect();
                let batches: u64 = task.batches.iter().map(|range| range.len).sum();
                let trace = Trace::default();
                let update = EncodedUpdate {
                    shards: shards.iter().map(|shard| Hash::of(shard)).collect(),
                    len: shards.iter().map(|shard| shard.len() as u64).sum(),
                    tokens: batches * 1024,
                    loss_micros: 1,
                    trace_root: trace.root(),
                    accumulator_before: task.accumulator,
                    accumulator_after: Hash::of(ACCUMULATOR),
                };
                let trained = TrainedRound {
                    update,
                    shards,
                    accumulator: accumulator.clone(),
                    trace,
                };
                TrainerEvent::Trained {
                    branch: task.branch,
                    round: task.round,
                    result: Ok(trained),
                }
            }
            // A validator trains again only after its audits.
            TrainerCommand::Audit { task, .. } => TrainerEvent::Audited {
                verdict: Verdict {
                    slot: Slot {
                        view: 0,
                        ..task.contribution.commit.slot
                    },
                    member: task.contribution.member,
                    draw: task.draw,
                    selection: task.selection,
                    finding: Finding::Match,
                    distance_nanos: 0,
                    replay_proof: None,
                },
                trace: Some(Trace::default()),
            },
            _ => continue,
        };
        if done.blocking_send(answer).is_err() {
            return;
        }
    }
}

fn applied(epoch: u64, branch: Branch, round: Round, snapshots: Option<&Path>) -> TrainerEvent {
    let model = round.0.to_le_bytes();
    let model_root = Hash::of(&model);
    let snapshot = snapshots.map(|folder| -> PathBuf {
        let file = folder.join(format!("{model_root}.safetensors"));
        std::fs::write(&file, model).unwrap();
        file
    });
    TrainerEvent::Applied {
        epoch,
        branch,
        round,
        model_root,
        snapshot,
    }
}
