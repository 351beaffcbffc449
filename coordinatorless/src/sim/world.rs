//! The simulated world: a queue of future events, and the peers with their disks.
//!
//! | file | contents |
//! |---|---|
//! | `world.rs` | the queue |
//! | `processes` | starts, ends and restarts peers |
//! | `effects` | carries out the effects of a peer's state machine |
//! | `links` | delivers messages |
//! | `lines` | shares each peer's line among its messages and transfers |
//! | `transfers` | transfers blobs, and computes the simulated models |
//! | `spreading` | passes shards from neighbour to neighbour |
//! | `slices` | sums by slice, and their audits |
//! | `usage` | measures training time and uploads |
//! | `machines` | shares each machine among its peers and their jobs |
//! | `work` | training and audits |
//! | `speed_tests` | speed tests |
//! | `entry_test` | the entry test of an open run |
//! | `faults` | faults of peers and links |
//! | `finality` | holds final decisions against the hardware of all members |
//! | `duplicates` | two processes with one key |
//! | `liars` | peers that attack the run |
//! | `gathering` | a founder that waits for members |
//! | `users` | amendments and votes |
//! | `validators` | the openings that validators hold, and their promise |
//! | `liveness` | measures how soon peers notice a crash |

mod duplicates;
mod effects;
mod entry_test;
mod faults;
mod finality;
mod gathering;
mod liars;
mod lines;
mod links;
mod liveness;
mod machines;
mod processes;
mod slices;
mod speed_tests;
mod spreading;
mod transfers;
mod usage;
mod users;
mod validators;
mod work;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;

use rand::SeedableRng;
use rand_chacha::ChaCha12Rng;

use self::faults::ActiveFaults;
use self::liars::AllLiars;
use self::lines::Traffic;
use self::liveness::Liveness;
use self::machines::Hardware;
pub use self::usage::LineUsage;
use self::usage::Stopwatch;
use self::users::Users;
use self::work::TraceQuery;
use super::check::{Checker, Invariant, Violation};
use super::conditions::{Conditions, Lines, Unclear};
use super::scenario::Scenario;
use super::slices::Vanishing;
use crate::chain::TrainingTask;
use crate::chain::amendments::Amendment;
use crate::chain::audits::AuditTask;
use crate::chain::speed_tests::Key;
use crate::chain::trace_proof::{OpeningWindow, Traces};
use crate::chain::{ChainState, StateCache};
use crate::config::scale::{SCALE, ScaleConfig};
use crate::config::steering::STEERING;
use crate::config::steering::keys;
use crate::config::{END_TOKENS, RunConfig};
use crate::protocol::State;
use crate::protocol::clock::Clock;
use crate::protocol::event::{Event, Timer};
use crate::protocol::slices::jobs::JobKey;
use crate::protocol::step::{Input, TestResult};
use crate::spread::MAX_SHARD;
use crate::spread::{Note, Spread};
use crate::types::*;
use crate::wire::{Keys, Signed};

/// The run ends after this many violations.
const MAX_VIOLATIONS: usize = 8;

/// The part of a peer that survives a crash.
#[derive(Clone, Default)]
struct Disk {
    wal: Vec<Vec<u8>>,
    /// Whether the write-ahead log was lost and nothing has been written to the new one yet.
    wal_lost: bool,
    records: BTreeMap<Round, Arc<CertifiedRecord>>,
    states: BTreeMap<Round, Arc<ChainState>>,
    models: BTreeMap<Round, Hash>,
    blobs: BTreeSet<Hash>,
    /// Shards that came one by one, pieces of contributions, and the lists of sums' inputs.
    shards: BTreeSet<Hash>,
    /// The peer's own traces (loss and gradient norm of each training step), and the auditors that got them.
    traces: Traces,
    /// The contributions whose openings this validator has fetched, by their blobs.
    openings: BTreeSet<Hash>,
    /// The number of the first heartbeat after the last start. Later heartbeats have higher numbers.
    sequence: u64,
}

struct Peer {
    keys: Keys,
    disk: Disk,
    /// `None` while the process is down.
    state: Option<State>,
    /// The number of starts and crashes so far. An event that was scheduled before the latest of them is dropped.
    life: u32,
    /// For each timer, the number of its latest setting, and the time at which it fires on `clock`. Earlier settings
    /// are void.
    timers: BTreeMap<Timer, (u64, Micros)>,
    /// The clock that the peer's state machine sees. It evens out jumps of the machine's clock.
    clock: Clock,
    training: Option<TrainingTask>,
    /// The time from the first step of that training to the end of its last one.
    training_time: std::ops::Range<Micros>,
    /// Decided records that the peer has not applied to its model yet, oldest first.
    applying: Vec<Arc<CertifiedRecord>>,
    fetching: BTreeSet<Hash>,
    jobs: slices::Running,
    /// Only with shared lines, and while the process runs.
    spread: Option<Spread>,
    /// The peer's last speed test: `life` during the test, and the round of the record that requested the test.
    last_speed_test: Option<(u32, Round)>,
    /// Speed tests whose openings (the data that proves the result) the peer can serve to others (`openings`) or is
    /// checking (`checking`).
    openings: BTreeSet<Key>,
    checking: BTreeSet<Key>,
    joiner: bool,
    faults: ActiveFaults,
    /// The time of the last start.
    started_at: Micros,
}

impl Peer {
    fn new(keys: Keys, disk: Disk, joiner: bool) -> Self {
        Self {
            keys,
            disk,
            state: None,
            life: 0,
            timers: BTreeMap::new(),
            clock: Clock::default(),
            training: None,
            training_time: 0..0,
            applying: Vec::new(),
            fetching: BTreeSet::new(),
            jobs: BTreeMap::new(),
            spread: None,
            last_speed_test: None,
            openings: BTreeSet::new(),
            checking: BTreeSet::new(),
            joiner,
            faults: ActiveFaults::default(),
            started_at: 0,
        }
    }
}

/// A future event.
enum Item {
    Deliver {
        to: usize,
        life: u32,
        from: PeerId,
        message: Arc<Signed>,
    },
    Timer {
        peer: usize,
        life: u32,
        timer: Timer,
        generation: u64,
    },
    TrainingDone {
        peer: usize,
        life: u32,
        task: Box<TrainingTask>,
        done: u64,
    },
    Fetched {
        peer: usize,
        life: u32,
        blob: Hash,
        from: usize,
    },
    Note {
        to: usize,
        life: u32,
        from: PeerId,
        note: Note,
    },
    Pulled {
        peer: usize,
        life: u32,
        shard: Hash,
        from: PeerId,
        has_arrived: bool,
    },
    /// A transfer or the computation of a job ends.
    Piece {
        peer: usize,
        life: u32,
        key: Option<JobKey>,
        piece: Option<Hash>,
    },
    /// A computation of an entry test ends.
    Tested {
        peer: usize,
        life: u32,
        result: Box<TestResult>,
    },
    AskRecords {
        peer: usize,
        asker: usize,
        from: Round,
    },
    Event {
        peer: usize,
        life: u32,
        event: Box<Event>,
    },
    /// An auditor asks a member again for its accumulators: what the member has learned but not sent yet.
    RequestOpening {
        peer: usize,
        life: u32,
        task: Box<AuditTask>,
        window: OpeningWindow,
    },
    /// An auditor asks a member again for its trace.
    RequestTrace {
        peer: usize,
        life: u32,
        query: Box<TraceQuery>,
    },
    /// A service manager starts a process. The process first asks the members whether another process uses its key.
    StartIfKeyIsFree(usize),
    /// A starting process asks the members for the second time. `first` is the heartbeat number that they reported the
    /// first time.
    StartUnlessHeard {
        peer: usize,
        first: u64,
    },
    Fault(usize),
    /// The power of a peer comes back, and the peer restarts.
    PowerOn(usize),
    /// The next check of which peers believe others to be alive.
    MeasureLiveness,
    /// The transfers on shared lines move on.
    Flow,
    /// The users propose and vote.
    Steer,
    /// A waiting founder starts.
    Gather,
    Exit {
        peer: usize,
        life: u32,
    },
}

pub(super) struct World {
    scenario: Scenario,
    config: Arc<RunConfig>,
    scale: ScaleConfig,
    genesis: ChainState,
    cache: Arc<StateCache>,
    rng: ChaCha12Rng,
    now: Micros,
    order: u64,
    queue: BinaryHeap<Reverse<(Micros, u64, usize)>>,
    items: Vec<Option<Item>>,
    /// Free indices of `items`.
    free_items: Vec<usize>,
    peers: Vec<Peer>,
    index: BTreeMap<PeerId, usize>,
    /// Each peer's side of a network partition. Peers on different sides cannot reach each other.
    partition: Vec<usize>,
    /// Only with shared lines.
    traffic: Option<Traffic>,
    /// Only if the conditions have machines.
    hardware: Option<Hardware>,
    unclear: Option<Unclear>,
    stopwatch: Stopwatch,
    checker: Checker,
    digest: blake3::Hasher,
    /// The digest over every message sent.
    messages_digest: blake3::Hasher,
    agreement_times: Vec<Micros>,
    faults_left: usize,
    /// The number of peers that lost power and have not restarted yet.
    without_power: usize,
    liars: AllLiars,
    users: Users,
    /// If the founder waits: the last request to join of each peer, with its time.
    lobby: Option<BTreeMap<PeerId, (Micros, Change)>>,
    /// For each peer whose directory was copied, the index of the second process with its key.
    duplicates: BTreeMap<usize, usize>,
    /// For each reason, the number of encoded messages from liars that the decoder refused.
    pub refused: BTreeMap<String, u64>,
    /// For each kind, the number of notices (reports to the user) of honest peers. Most kinds are counted only in runs
    /// with liars.
    pub noticed: BTreeMap<String, u64>,
    /// For each liar that was slashed (banned, with the loss of its points), the round that was decided last when an
    /// honest peer first reported this.
    pub slashed: BTreeMap<usize, Round>,
    /// The training task behind each blob. Simulated audits compare the task with the work that the auditor would
    /// repeat.
    worked: BTreeMap<Hash, TrainingTask>,
    /// The blob and the length of each shard.
    shards: BTreeMap<Hash, (Hash, u64)>,
    /// The lists of inputs of all sums, by their hashes.
    lists: BTreeMap<Hash, Vec<u8>>,
    /// The crashes of summers that are still to come.
    vanishings: Vec<Vanishing>,
    pub liveness: Liveness,
    pub messages: u64,
    /// The number of messages of each kind.
    pub kinds: BTreeMap<&'static str, u64>,
    pub bytes: u64,
    /// For the slot of each proposal, the bytes of its copies that each peer has sent.
    #[cfg(test)]
    pub proposal_bytes: BTreeMap<Slot, BTreeMap<PeerId, u64>>,
}

impl World {
    #[cfg(test)]
    pub fn new(scenario: &Scenario) -> Self {
        Self::under(&Conditions::default(), scenario)
    }

    pub fn under(conditions: &Conditions, scenario: &Scenario) -> Self {
        let mut scenario = scenario.expanded(&conditions.validators);
        if let Some(absences) = &conditions.absences {
            absences.add_to(&mut scenario);
        }
        let scenario = &scenario;

        let script = conditions.steering.clone().unwrap_or_default();
        let stewards: Vec<Keys> = (0..script.stewards).map(|at| scenario.keys(usize::MAX - at)).collect();
        let steering = conditions.steering.is_some().then(|| {
            let ids: Vec<String> = stewards.iter().map(|keys| keys.id().to_string()).collect();

            let table = toml::Table::from_iter([("stewards".to_owned(), ids.into())]);
            (STEERING.to_owned(), table.into())
        });
        let end = conditions.end_tokens.map(|end| (END_TOKENS.to_owned(), end.into()));
        let scale = conditions
            .scale
            .and_then(|scale| Some((SCALE.to_owned(), toml::Value::try_from(scale).ok()?)));
        let mut config = RunConfig {
            training: end.into_iter().chain(steering).chain(scale).collect(),
            ..scenario.config()
        };

        // This setting limits the number of members.
        let lines = conditions.lines.as_ref();
        config.storage.max_contribution_bytes = lines.map_or(MAX_SHARD, Lines::max_contribution_bytes);
        if conditions.private {
            config.invite_by_founders();
        }
        let appointed = conditions.appoint_validators(scenario, &mut config);
        appointed.unwrap_or_else(|why| unreachable!("these settings have the right types: {why}"));
        let config = Arc::new(config);
        let genesis: BTreeSet<PeerId> = config.genesis.iter().map(|member| member.id).collect();
        let peers: Vec<Peer> = (0..scenario.peers)
            .map(|peer| {
                let keys = scenario.keys(peer);
                let joiner = !genesis.contains(&keys.id());
                Peer::new(keys, Disk::default(), joiner)
            })
            .collect();
        let index = peers
            .iter()
            .enumerate()
            .map(|(at, peer)| (peer.keys.id(), at))
            .collect();
        let trouble = conditions.slices.clone().unwrap_or_default();
        let mut world = Self {
            genesis: ChainState::genesis(&config),
            scale: config.to_typed().scale,
            config,
            cache: Arc::default(),
            rng: ChaCha12Rng::seed_from_u64(scenario.seed),
            now: 1,
            order: 0,
            queue: BinaryHeap::new(),
            items: Vec::new(),
            free_items: Vec::new(),
            partition: vec![0; scenario.peers],
            traffic: conditions.lines.clone().map(Traffic::new),
            hardware: conditions.machines.as_ref().map(Hardware::new),
            unclear: conditions.unclear.clone(),
            index,
            peers,
            stopwatch: Stopwatch::default(),
            checker: Checker::default(),
            liars: AllLiars::new(scenario, &trouble.liars),
            users: Users::new(script, stewards),
            lobby: conditions.wait_secs.map(|_| BTreeMap::new()),
            duplicates: BTreeMap::new(),
            refused: BTreeMap::new(),
            noticed: BTreeMap::new(),
            slashed: BTreeMap::new(),
            digest: blake3::Hasher::new(),
            messages_digest: blake3::Hasher::new(),
            agreement_times: Vec::new(),
            faults_left: 0,
            without_power: 0,
            worked: BTreeMap::new(),
            shards: BTreeMap::new(),
            lists: BTreeMap::new(),
            vanishings: trouble.vanish,
            liveness: Liveness::default(),
            messages: 0,
            kinds: BTreeMap::new(),
            bytes: 0,
            #[cfg(test)]
            proposal_bytes: BTreeMap::new(),
            scenario: scenario.clone(),
        };
        world.faults_left = world.scenario.faults.len();
        world.checker.liars = world.liars.peers().collect();
        world.watch_finality(conditions);
        let times: Vec<f64> = world.scenario.faults.iter().map(|fault| fault.at_secs).collect();
        for (at, secs) in times.into_iter().enumerate() {
            world.push((secs * 1e6) as Micros + 1, Item::Fault(at));
        }
        let founders: Vec<usize> = (0..scenario.peers).filter(|peer| !world.peers[*peer].joiner).collect();
        founders.into_iter().for_each(|peer| world.start(peer, true));
        if world.scenario.watch {
            world.push(1, Item::MeasureLiveness);
        }
        if world.traffic.is_some() {
            world.push(1, Item::Flow);
        }
        if let Some(secs) = conditions.wait_secs {
            world.push(Micros::from(secs) * SECOND + 1, Item::Gather);
        }
        if conditions.steering.is_some() {
            world.push(1, Item::Steer);
        }
        world
    }

    /// The run's configuration, and the first peer's records.
    pub fn saved(&self) -> (Arc<RunConfig>, Vec<Arc<CertifiedRecord>>) {
        let records = self.peers.first().map(|peer| peer.disk.records.values().cloned());
        (self.config.clone(), records.into_iter().flatten().collect())
    }

    pub fn now(&self) -> Micros {
        self.now
    }

    pub fn median_agreement(&self) -> Micros {
        let mut all = self.agreement_times.clone();
        all.sort();
        all.get(all.len() / 2).copied().unwrap_or(0)
    }

    /// Simulates until no fault is left and every running peer has reached the last round, or until the time is up.
    pub fn run(&mut self) {
        self.run_until(Self::is_done);
    }

    pub fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) {
        let limit = (self.scenario.limit_secs * 1e6) as Micros;
        while let Some(&Reverse((at, _, key))) = self.queue.peek() {
            self.now = at;
            if at > limit || is_done(self) || self.checker.violations.len() >= MAX_VIOLATIONS {
                break;
            }
            self.queue.pop();
            let Some(item) = self.items.get_mut(key).and_then(Option::take) else {
                continue;
            };
            self.free_items.push(key);
            self.step(item);
        }
    }

    /// Whether liars held a third of the weight (voting power) or more at some time.
    pub fn had_too_many_liars(&self) -> bool {
        self.checker.too_many_liars
    }

    /// The statistics of all invariants.
    pub fn invariants(&self) -> Vec<Invariant> {
        self.checker.invariants()
    }

    pub fn finish(&mut self) -> (Hash, Vec<Violation>) {
        for at in 0..self.peers.len() {
            let peer = &self.peers[at];
            if let Some(state) = &peer.state {
                let round = state.chain().agreed.round;
                let goal = if self.all_liars_banned() {
                    0
                } else {
                    self.scenario.rounds
                };
                match state.chain().typed_settings(&self.config).end_tokens {
                    Some(_) => self.checker.check_ended(at, round, self.is_there(at)),
                    None => self.checker.check_progress(at, round, goal),
                }
                match self.checker.has_validators {
                    true => {
                        let (honest, invented) =
                            (self.lacking_pay(state.chain()), self.pay_for_inventions(state.chain()));
                        self.checker.check_validated_pay(at, round, honest, invented);
                    }
                    false => self
                        .checker
                        .check_paid(at, &self.config, state.chain(), &self.scenario.faults),
                }
                if !self.users.script.amendments.is_empty() {
                    self.checker.check_planned(at, round, self.unexpected_amendment(at));
                }
                if peer.disk.records.len() as u64 == round.0 {
                    let mut records = peer.disk.records.clone();
                    let batch = state.chain().view(&self.config).batch_tokens();
                    let gives_up = |one: Amendment| one.restore.is_some() || one.sets(keys::BATCH_SEQUENCES);
                    let last = records
                        .iter()
                        .rfind(|(_, one)| one.record.amendment().is_some_and(gives_up));
                    let from = last.map_or(Round(0), |(round, _)| *round);
                    let first = peer
                        .disk
                        .states
                        .get(&from)
                        .map_or(0, |state| state.batches.next_batch());
                    let since = records.split_off(&from.next());
                    self.checker.check_batches(at, state.chain(), &since, (first, batch));
                }
            }
        }
        (
            Hash(*self.digest.finalize().as_bytes()),
            self.checker.violations.clone(),
        )
    }

    pub fn messages_digest(&self) -> Hash {
        Hash(*self.messages_digest.finalize().as_bytes())
    }

    /// Whether the run ends because every liar is banned.
    fn all_liars_banned(&self) -> bool {
        self.scenario.until_barred && self.slashed.len() == self.liars.peers().count()
    }

    /// For each liar, the share of its claimed points that it kept.
    pub fn kept_points(&self) -> BTreeMap<usize, f64> {
        let honest = (0..self.peers.len()).filter(|at| !self.is_faulty(*at));
        let chains = honest.filter_map(|at| self.peers[at].state.as_ref()).map(State::chain);
        // The peer that is furthest ahead knows of all bans.
        let chain = chains.max_by_key(|chain| chain.agreed.round);
        let of = |liar: usize| {
            let account = chain?.ledger.get(&self.scenario.keys(liar).id())?;
            let paid = (account.vested + account.provisional_points()) as f64;
            let all = paid + (account.slashed + account.unpaid) as f64;
            (all > 0.0).then_some((liar, paid / all))
        };
        self.liars.peers().filter_map(of).collect()
    }

    fn is_done(&self) -> bool {
        if self.all_liars_banned() {
            return true;
        }
        let mut honest = (0..self.peers.len()).filter(|at| !self.is_faulty(*at));
        let is_amended = |at: usize| self.checker.too_many_liars || self.unexpected_amendment(at).is_none();
        self.faults_left == 0 && self.without_power == 0 && honest.all(|at| self.is_there(at) && is_amended(at))
    }

    /// Whether a peer is down, has reached the last round, or would stop because its run ends. A contested end counts
    /// only if no running peer has another one.
    fn is_there(&self, at: usize) -> bool {
        let Some(state) = &self.peers[at].state else {
            return true;
        };
        let (chain, config) = (state.chain(), &self.config);
        if chain.typed_settings(config).end_tokens.is_none() {
            return chain.agreed.round.0 >= self.scenario.rounds;
        }
        let mut others = (0..self.peers.len())
            .filter(|other| !self.is_faulty(*other))
            .filter_map(|other| self.chain(other));
        let has_stopped = chain.has_ended(config) || state.is_stranded(self.local(at));
        chain.has_ended_for_good(config)
            || (has_stopped && others.all(|other| other.agreed.record == chain.agreed.record))
    }

    fn push(&mut self, at: Micros, item: Item) {
        self.order += 1;
        let key = self.free_items.pop().unwrap_or(self.items.len());
        if key == self.items.len() {
            self.items.push(None);
        }
        self.items[key] = Some(item);
        self.queue.push(Reverse((at, self.order, key)));
    }

    fn step(&mut self, item: Item) {
        if let Some(until) = self.paused(&item) {
            return self.push(until, item);
        }
        match item {
            Item::Deliver {
                to,
                life,
                from,
                message,
            } => {
                let event = Event::Message { from, message };
                self.event(to, life, event);
            }
            Item::Timer {
                peer,
                life,
                timer,
                generation,
            } => {
                let set = self.peers[peer].timers.get(&timer);
                let Some((_, due)) = set.copied().filter(|(counts, _)| *counts == generation) else {
                    return;
                };
                if self.local(peer) < due {
                    // The timer is not due yet: the peer's clock is slower, or was set back meanwhile.
                    let at = self.global(peer, due).max(self.now + 1);
                    let item = Item::Timer {
                        peer,
                        life,
                        timer,
                        generation,
                    };
                    return self.push(at, item);
                }
                self.peers[peer].timers.remove(&timer);
                self.event(peer, life, Event::Timer(timer));
                if timer == Timer::Tick {
                    self.spread(peer, Spread::tick);
                }
            }
            Item::TrainingDone { peer, life, task, done } => self.training_done(peer, life, *task, done),
            Item::Fetched { peer, life, blob, from } => self.fetched(peer, life, blob, from),
            Item::Note { to, life, from, note } if self.peers[to].life == life => {
                self.spread(to, |spread, now| spread.on_note(now, from, &note));
            }
            Item::Pulled {
                peer,
                life,
                shard,
                from,
                has_arrived,
            } if self.peers[peer].life == life => {
                self.pulled(peer, shard, from, has_arrived);
            }
            Item::Piece { peer, life, key, piece } if self.peers[peer].life == life => self.on_piece(peer, key, piece),
            Item::Tested { peer, life, result } if self.peers[peer].life == life => {
                self.give(peer, Input::Tested(*result))
            }
            Item::AskRecords { peer, asker, from } => self.answer_records(peer, asker, from),
            Item::Event { peer, life, event } => self.event(peer, life, *event),
            Item::RequestOpening {
                peer,
                life,
                task,
                window,
            } => self.request_opening(peer, life, *task, window),
            Item::RequestTrace { peer, life, query } => self.query_trace(peer, life, *query),
            Item::StartIfKeyIsFree(peer) => self.start_if_key_is_free(peer),
            Item::StartUnlessHeard { peer, first } => self.start_unless_heard(peer, first),
            Item::Fault(at) => self.fault(at),
            Item::PowerOn(peer) => self.power_on(peer),
            Item::Flow => self.flow(),
            Item::Gather => self.start_gathered(),
            Item::Steer => self.steer(),
            Item::MeasureLiveness => self.measure_liveness(),
            Item::Exit { peer, life } if self.peers[peer].life == life => {
                let now = self.local(peer);
                let stays = |state: &State| {
                    state.is_handing_over()
                        || state.awaits_audits(now, false)
                        || state.unopened_round(now, false).is_some()
                };
                match self.peers[peer].state.as_ref().is_some_and(stays) {
                    true => self.push(self.now + SECOND, Item::Exit { peer, life }),
                    false => self.crash(peer),
                }
            }
            Item::Exit { .. } | Item::Note { .. } | Item::Pulled { .. } | Item::Piece { .. } | Item::Tested { .. } => {}
        }
    }

    fn event(&mut self, peer: usize, life: u32, event: Event) {
        if self.peers[peer].life != life {
            return;
        }
        if let Event::SpeedChecked { key, outcome } = &event {
            self.on_opening_checked(peer, *key, outcome.is_ok());
        }
        if self.liars.has(peer) {
            return self.liar_event(peer, event);
        }
        let raw = self.peers[peer].faults.local(self.now);
        let Peer {
            state: Some(state),
            clock,
            ..
        } = &mut self.peers[peer]
        else {
            return;
        };
        if clock.has_slept(raw) {
            state.wake(clock.at(raw));
        }
        let outputs = state.step(clock.read(raw), Input::Event(event));
        if state.is_key_in_use() {
            return self.stop_duplicate(peer);
        }
        self.checker.check_size(peer, state);
        self.carry_out(peer, outputs);
    }
}
