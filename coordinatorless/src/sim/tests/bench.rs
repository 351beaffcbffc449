//! A small network of state machines for tests that need finer control than scenarios give. Peers can crash during a
//! write to the log. The bench remembers all signed messages and fails if a peer contradicts itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha12Rng;

use super::super::Scenario;
use super::config_among_friends;
use crate::chain::ChainState;
use crate::chain::TrainingTask;
use crate::chain::branches::{branch_base, verify_next};
use crate::chain::forks::{Parting, StoredChain, find_fork};
use crate::chain::trace_proof;
use crate::config::RunConfig;
use crate::notice::Notice;
use crate::protocol::event::{Effect, EncodedUpdate, Event, Timer};
use crate::protocol::step::Input;
use crate::protocol::{Setup, State};
use crate::types::*;
use crate::wire::{Body, Keys, Signed};

pub struct Peer {
    pub keys: Keys,
    pub state: Option<State>,
    pub wal: Vec<Vec<u8>>,
    pub records: Vec<Arc<CertifiedRecord>>,
    pub notices: Vec<Notice>,
    /// The training tasks that the peer has begun.
    pub tasks: Vec<TrainingTask>,
    timers: BTreeMap<Timer, Micros>,
    blobs: BTreeSet<Hash>,
    life: u32,
    /// Whether the last entry of the log is half written.
    torn: bool,
    /// The peer crashes after this many further entries, during the next write.
    tear: Option<usize>,
}

enum Item {
    Message(usize, u32, PeerId, Arc<Signed>),
    Event(usize, u32, Box<Event>),
    Timer(usize, u32, Timer),
}

pub struct Bench {
    pub scenario: Scenario,
    pub config: Arc<RunConfig>,
    pub now: Micros,
    pub peers: Vec<Peer>,
    /// Peers in the same group can reach each other. At first there is one group.
    pub groups: Vec<BTreeSet<usize>>,
    /// A peer, and the round in which it computes a wrong model.
    pub astray: Option<(usize, Round)>,
    /// Whether a message from one peer to another is lost.
    pub lost: fn(usize, usize, &Signed) -> bool,
    /// The time that the download of an update takes.
    pub fetch_time: Micros,
    /// The time that a peer needs to end its training early. Its update then has one batch.
    pub finish_time: Micros,
    /// The time that an audit takes.
    pub audit_time: Micros,
    /// Whether peers start with `--go-on-alone`. Otherwise a minority that was away waits for the others (R20).
    pub go_on_alone: bool,
    training: Micros,
    rng: ChaCha12Rng,
    order: u64,
    queue: BTreeMap<(Micros, u64), Item>,
    said: BTreeMap<(PeerId, Slot, u8, u32), Hash>,
    /// For each branch (the run's continuation after a split) and round, the record that was decided first.
    pub decided: BTreeMap<(Branch, Round), Hash>,
    /// Signer, slot and attempt of every regroup statement that a peer sent. In a regroup statement, a member says with
    /// whom it would continue without the others.
    pub statements: BTreeSet<(PeerId, Slot, u32)>,
}

/// The records that a peer has stored. The bench stores no states of the chain.
struct Disk<'a>(&'a [Arc<CertifiedRecord>]);

impl StoredChain for Disk<'_> {
    fn branch(&self) -> Branch {
        self.0.last().map_or(0, |decided| decided.record.slot.branch)
    }

    fn record(&self, round: Round) -> Option<Arc<CertifiedRecord>> {
        self.0
            .iter()
            .find(|decided| decided.record.slot.round == round)
            .cloned()
    }

    fn state_up_to(&self, _: Round) -> Option<ChainState> {
        None
    }
}

impl Bench {
    pub fn new(scenario: Scenario) -> Self {
        let config = config_among_friends(&scenario);
        Self::of(scenario, config, SECOND / 2)
    }

    /// A bench for a run with other settings than the scenario's, whose members train for `training` in each round.
    pub fn of(scenario: Scenario, config: RunConfig, training: Micros) -> Self {
        let peer = |index| Peer {
            keys: scenario.keys(index),
            state: None,
            wal: Vec::new(),
            records: Vec::new(),
            notices: Vec::new(),
            tasks: Vec::new(),
            timers: BTreeMap::new(),
            blobs: BTreeSet::new(),
            life: 0,
            torn: false,
            tear: None,
        };
        let mut bench = Self {
            config: Arc::new(config),
            fetch_time: 20_000,
            finish_time: SECOND / 2,
            audit_time: SECOND / 4,
            go_on_alone: false,
            training,
            now: 1,
            peers: (0..scenario.peers).map(peer).collect(),
            groups: vec![(0..scenario.peers).collect()],
            astray: None,
            lost: |_, _, _| false,
            rng: ChaCha12Rng::seed_from_u64(scenario.seed),
            order: 0,
            queue: BTreeMap::new(),
            said: BTreeMap::new(),
            decided: BTreeMap::new(),
            statements: BTreeSet::new(),
            scenario,
        };
        (0..bench.peers.len()).for_each(|peer| bench.start(peer, true));
        bench
    }

    /// Starts a peer from its disk, as the node does.
    pub fn start(&mut self, at: usize, with_log: bool) {
        let (scheme, config) = (self.scenario.scheme(), self.config.clone());
        let (mut chain, mut history) = (ChainState::genesis(&config), Vec::new());
        for decided in &self.peers[at].records {
            let base = branch_base(&chain, &config, decided, scheme).unwrap();
            chain = verify_next(&chain, &config, decided, scheme).unwrap().0;
            history.push((base, decided.clone()));
        }
        if !with_log {
            self.peers[at].wal.clear();
        }
        let (branch, round) = (chain.agreed.branch, chain.agreed.round);
        let peer = &mut self.peers[at];
        // The store drops a half-written last entry.
        if std::mem::take(&mut peer.torn) {
            peer.wal.pop();
        }
        peer.life += 1;
        peer.timers.clear();
        let mut state = State::new(Setup {
            config,
            keys: peer.keys.clone(),
            chain,
            history,
            wal: with_log.then(|| peer.wal.clone()),
            join: Some(String::new()),
            sequence: self.now,
            last_round: None,
            cache: None,
        })
        .going_on_alone(self.go_on_alone);
        let effects = state.start(self.now);
        peer.state = Some(state);
        self.carry_out(at, effects);
        let model_root = self.model(at, round);
        self.event(
            at,
            Event::Applied {
                branch,
                round,
                model_root,
            },
        );
    }

    pub fn crash(&mut self, at: usize) {
        self.peers[at].state = None;
        self.peers[at].life += 1;
        self.peers[at].tear = None;
    }

    /// Lets the peer crash while it writes a log entry: the next one if `nth` is 0.
    pub fn tear(&mut self, at: usize, nth: usize) {
        self.peers[at].tear = Some(nth);
    }

    pub fn round(&self, at: usize) -> Round {
        self.peers[at]
            .records
            .last()
            .map_or(Round(0), |decided| decided.record.slot.round)
    }

    pub fn branch(&self, at: usize) -> Branch {
        self.peers[at]
            .state
            .as_ref()
            .map_or(0, |state| state.chain().agreed.branch)
    }

    /// Describes all peers, for a failing test.
    pub fn tell(&self) -> String {
        let peers = self.peers.iter().enumerate().map(|(at, peer)| {
            let (branch, round) = (self.branch(at), self.round(at));
            let quiet = |notice: &&Notice| !matches!(notice, Notice::Decided { .. } | Notice::Advanced { .. });
            let notices: Vec<_> = peer.notices.iter().rev().filter(quiet).take(4).collect();
            let alive = peer.state.as_ref().map_or(0, |state| state.alive(self.now).len());
            let logged = peer.wal.len();
            format!("\npeer {at}: branch {branch} round {round}, hears {alive}, logged {logged}, {notices:?}")
        });
        peers.collect()
    }

    /// Runs until `holds` returns true, at most for this many simulated seconds. Returns whether `holds` did.
    pub fn until(&mut self, secs: u64, holds: impl Fn(&Self) -> bool) -> bool {
        let limit = self.now + secs * SECOND;
        while !holds(self) {
            let Some((&(at, order), _)) = self.queue.first_key_value() else {
                return false;
            };
            if at > limit {
                self.now = limit;
                return false;
            }
            self.now = at;
            match self.queue.remove(&(at, order)).unwrap() {
                Item::Message(to, life, from, message) if self.peers[to].life == life => {
                    self.event(to, Event::Message { from, message });
                }
                Item::Event(to, life, event) if self.peers[to].life == life => self.event(to, *event),
                Item::Timer(to, life, timer)
                    if self.peers[to].life == life && self.peers[to].timers.get(&timer) == Some(&at) =>
                {
                    self.peers[to].timers.remove(&timer);
                    self.event(to, Event::Timer(timer));
                }
                _ => {}
            }
        }
        true
    }

    /// The commit of this member that some peer is about to receive.
    pub fn commit_on_the_way(&self, of: &PeerId) -> Option<Commit> {
        self.queue.values().find_map(|item| match item {
            Item::Message(_, _, _, message) if message.signer == *of => match &message.body {
                Body::Commit(commit) => Some(commit.clone()),
                _ => None,
            },
            _ => None,
        })
    }

    fn push(&mut self, after: Micros, item: Item) {
        self.order += 1;
        self.queue.insert((self.now + after, self.order), item);
    }

    pub fn event(&mut self, at: usize, event: Event) {
        self.give(at, Input::Event(event));
    }

    fn give(&mut self, at: usize, input: Input<'_>) {
        let Some(state) = self.peers[at].state.as_mut() else {
            return;
        };
        let outputs = state.step(self.now, input);
        self.carry_out(at, outputs.effects);
    }

    fn carry_out(&mut self, at: usize, effects: Vec<Effect>) {
        for effect in effects {
            // A crash during a write ends the step.
            if self.peers[at].state.is_none() {
                return;
            }
            self.effect(at, effect);
        }
    }

    fn effect(&mut self, at: usize, effect: Effect) {
        let (id, life) = (self.peers[at].keys.id(), self.peers[at].life);
        match effect {
            Effect::Persist(mut entry) => match self.peers[at].tear {
                Some(0) => {
                    entry.truncate(entry.len() / 2);
                    self.peers[at].wal.push(entry);
                    self.peers[at].torn = true;
                    self.crash(at);
                }
                left => {
                    self.peers[at].tear = left.map(|left| left - 1);
                    self.peers[at].wal.push(entry);
                }
            },
            Effect::ClearWal => self.peers[at].wal.clear(),
            Effect::Store { decided, .. } => {
                let slot = decided.record.slot;
                let known = *self
                    .decided
                    .entry((slot.branch, slot.round))
                    .or_insert(decided.record.hash());
                assert_eq!(
                    known,
                    decided.record.hash(),
                    "two records decided on branch {} in round {}",
                    slot.branch,
                    slot.round
                );
                self.peers[at].records.push(decided);
            }
            Effect::Broadcast(message) | Effect::Multicast { message, .. } => {
                for to in 0..self.peers.len() {
                    if self.is_linked_to(at, to) {
                        self.send(at, to, &message);
                    }
                }
            }
            Effect::Send(to, message) => {
                let to = self.peers.iter().position(|peer| peer.keys.id() == to).unwrap();
                self.send(at, to, &message);
            }
            Effect::SetTimer(timer, when) => {
                let when = when.max(self.now + 1);
                self.peers[at].timers.insert(timer, when);
                self.push(when - self.now, Item::Timer(at, life, timer));
            }
            Effect::CancelTimer(timer) => drop(self.peers[at].timers.remove(&timer)),
            Effect::Train(task) => {
                let update = trained(&self.config, id, &task);
                self.peers[at].blobs.insert(Hash::of(&update.shards[0].0));
                let trained = Event::Trained {
                    branch: task.branch,
                    round: task.round,
                    update: Some(update),
                };
                self.push(self.training, Item::Event(at, life, Box::new(trained)));
                self.peers[at].tasks.push(task);
            }
            Effect::FinishTraining => {
                let task = self.peers[at].tasks.last().unwrap();
                let update = EncodedUpdate {
                    tokens: self.config.data.batch_tokens(),
                    ..trained(&self.config, id, task)
                };
                let trained = Event::Trained {
                    branch: task.branch,
                    round: task.round,
                    update: Some(update),
                };
                self.push(self.finish_time, Item::Event(at, life, Box::new(trained)));
            }
            Effect::Fetch { commit, .. } => {
                let near = self
                    .groups
                    .iter()
                    .find(|group| group.contains(&at))
                    .cloned()
                    .unwrap_or_default();
                let there = |peer: &usize| self.peers[*peer].blobs.contains(&commit.blob);
                let up = |peer: &usize| *peer == at || self.peers[*peer].state.is_some();
                if near.iter().any(|peer| up(peer) && there(peer)) || there(&at) {
                    self.peers[at].blobs.insert(commit.blob);
                    self.push(
                        self.fetch_time,
                        Item::Event(at, life, Box::new(Event::BlobHeld { blob: commit.blob })),
                    );
                }
            }
            Effect::Apply(decided) => {
                let (branch, round) = (decided.record.slot.branch, decided.record.slot.round);
                let model_root = match self.astray {
                    Some(astray) if astray == (at, round) => Hash::of(b"another model"),
                    _ => self.model(at, round),
                };
                let event = Event::Applied {
                    branch,
                    round,
                    model_root,
                };
                self.push(1000, Item::Event(at, life, Box::new(event)));
            }
            Effect::Rollback { branch, round } => {
                self.peers[at]
                    .records
                    .retain(|decided| decided.record.slot.round <= round);
                let model_root = self.model(at, round);
                let event = Event::Applied {
                    branch,
                    round,
                    model_root,
                };
                self.push(1000, Item::Event(at, life, Box::new(event)));
            }
            Effect::AskRecords { peer, from } => {
                let of = self.peers.iter().position(|other| other.keys.id() == peer).unwrap();
                let records: Vec<_> = self.peers[of]
                    .records
                    .iter()
                    .filter(|decided| decided.record.slot.round >= from)
                    .cloned()
                    .collect();
                if self.linked(at, of) && self.peers[of].state.is_some() && !records.is_empty() {
                    let event = Event::Records { from: peer, records };
                    self.push(80_000, Item::Event(at, life, Box::new(event)));
                }
            }
            Effect::FindFork { from, records } => {
                let scheme = self.scenario.scheme();
                let event = match find_fork(&Disk(&self.peers[at].records), &self.config, records, scheme).unwrap() {
                    Parting::At(fork, records) => Event::ForkFound { from, fork, records },
                    Parting::After(round) => Event::SameRecords { from, round },
                    Parting::Before => Event::UnknownRecords { from },
                };
                self.push(SECOND / 10, Item::Event(at, life, Box::new(event)));
            }
            Effect::Audit(task) => {
                let (slot, member, me) = (task.contribution.commit.slot, task.contribution.member, id);
                let (salt, trace) = ([0; 32], one_step());
                let commitment = trace_proof::commitment(&slot, &member, &me, &trace, &salt);
                let of = self.peers.iter().find(|other| other.keys.id() == member);
                let replayed = of.filter(|_| task.draw == 0).map(|of| ReplayProof {
                    salt,
                    member_signature: trace_proof::sign_response(&of.keys, &slot, &me, &commitment, &trace.root()),
                    member_trace: trace.clone(),
                    trace,
                });
                let verdict = Verdict {
                    replay_proof: replayed,
                    slot: task.contribution.commit.slot,
                    member: task.contribution.member,
                    draw: task.draw,
                    selection: task.selection,
                    finding: Finding::Match,
                    distance_nanos: 0,
                };
                self.push(
                    self.audit_time,
                    Item::Event(at, life, Box::new(Event::Audited(verdict))),
                );
            }
            Effect::Notice(notice) => {
                let astray = self.astray.is_some_and(|(astray, _)| astray == at);
                assert!(!matches!(notice, Notice::Warning(_)) || astray, "peer {at}: {notice:?}");
                self.peers[at].notices.push(notice);
            }
            Effect::Resync { round, model_root, .. } => {
                let branch = self.branch(at);
                let event = Event::Applied {
                    branch,
                    round,
                    model_root,
                };
                self.push(SECOND / 10, Item::Event(at, life, Box::new(event)));
            }
            Effect::StopTraining(_)
            | Effect::Speed(_)
            | Effect::OpenSpeed(_)
            | Effect::CheckSpeed(_)
            | Effect::Members(_) => {}
        }
    }

    /// Whether peer `at` keeps a link to peer `to`, because `to` is a member or wants to become one.
    fn is_linked_to(&self, at: usize, to: usize) -> bool {
        let (from, id) = (&self.peers[at].state, self.peers[to].keys.id());
        let is_member = from.as_ref().is_none_or(|state| state.chain().is_active(&id));
        let wants_to_be = self.peers[to]
            .state
            .as_ref()
            .is_some_and(|state| !state.chain().is_active(&id));
        is_member || wants_to_be
    }

    fn linked(&self, one: usize, other: usize) -> bool {
        self.groups
            .iter()
            .any(|group| group.contains(&one) && group.contains(&other))
    }

    fn send(&mut self, at: usize, to: usize, message: &Signed) {
        if to == at {
            return;
        }
        self.note(message);
        let jitter = self.rng.random_range(0..20_000u64);
        let (from, life) = (self.peers[at].keys.id(), self.peers[to].life);
        if self.linked(at, to) && self.peers[to].state.is_some() && !(self.lost)(at, to, message) {
            self.push(
                50_000 + jitter,
                Item::Message(to, life, from, Arc::new(message.clone())),
            );
        }
    }

    /// Checks that no peer signs two different messages of one kind for one slot (branch, round and attempt to agree).
    fn note(&mut self, message: &Signed) {
        let slot = message.body.slot();
        let part = match &message.body {
            Body::Proposal(_) => 0,
            Body::Vote(vote) if vote.kind == VoteKind::Prevote => 1,
            Body::Vote(_) => 2,

            Body::Commit(_) => 3,
            Body::Regroup(_) => 4,
            _ => return,
        };
        let attempt = match &message.body {
            Body::Regroup(statement) => statement.attempt,
            _ => 0,
        };
        if part == 4 {
            self.statements.insert((message.signer, slot, attempt));
        }
        let hash = Hash::of(&message.body.payload());
        let known = *self.said.entry((message.signer, slot, part, attempt)).or_insert(hash);
        assert_eq!(
            known,
            hash,
            "{} said two things: {:?}",
            message.signer.short(),
            message.body
        );
    }

    /// The root hash of the simulated model after a round.
    fn model(&self, at: usize, round: Round) -> Hash {
        let mut root = Hash::of(b"genesis model");
        for decided in self.peers[at]
            .records
            .iter()
            .filter(|one| one.record.slot.round <= round)
        {
            let mut bytes = root.0.to_vec();
            bytes.extend(decided.record.contributions.iter().flat_map(|one| one.commit.blob.0));
            root = Hash::of(&bytes);
        }
        root
    }
}

fn one_step() -> Trace {
    Trace::of([(1.0, 1.0)])
}

fn trained(config: &RunConfig, id: PeerId, task: &TrainingTask) -> EncodedUpdate {
    let seed = [
        task.parent.0.to_vec(),
        id.0.to_vec(),
        task.round.0.to_le_bytes().to_vec(),
        task.branch.to_le_bytes().to_vec(),
    ]
    .concat();
    let shard = Hash::of(&seed);
    let quota: u64 = task.batches.iter().map(|range| range.len).sum();
    EncodedUpdate {
        shards: vec![shard],
        len: 1000,
        tokens: quota * config.data.batch_tokens(),
        loss_micros: 1,
        trace_root: one_step().root(),
        accumulator_before: task.accumulator,
        accumulator_after: Hash::of(&shard.0),
    }
}
