//! The [`Context`] that all parts of the protocol read, and the [`Outbox`] for their effects. Only
//! [`State`](super::State) changes a [`Context`].
//!
//! # Who receives what
//! If all members of a large run sent everything to all others, the number of messages would grow with the square of
//! the number of members. So the [`Topology`] determines the receivers of each message.
//!
//! Up to [`FULL_MESH_LIMIT`] members, every message goes to every member. Above:
//! - commits, votes, requests and verdicts go to the voters (at most 128, R5), who alone decide;
//! - members pass each commit on to their clients without a vote ([`Neighbours`]), which then fetch it too;
//! - a voter's heartbeat ([`Heartbeat`]) goes to the voters and to the members that it watches;
//! - a heartbeat of any other member goes to its [`WATCHERS`]: voters drawn by a hash of run, member and voter. These
//!   report in their own heartbeats whether they hear the member. For a member that it watches, a voter ignores the
//!   reports of others. Otherwise watchers could go on repeating each other's reports of a dead member.
//!
//! So the number of messages that a peer sends in a round grows with the number of voters, not of members.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::event::Effect;
use super::round::deadline::Deadline;
use super::slices::jobs::Job;
use super::step::{Heard, Outputs, TestTask};
use crate::chain::assignment::Assignment;
use crate::chain::beacon::VrfKeys;
use crate::chain::members::MemberStatus;
use crate::chain::rules::Rules;
use crate::chain::sums::seats::{SUMMERS, Seats};
use crate::chain::{ChainState, Deciders, NextState, RuleViolation, RunView, StateCache};
use crate::config::{RunConfig, TypedSettings};
use crate::evm::EvmSignature;
use crate::notice::Notice;
use crate::spread::Neighbours;
use crate::types::*;
use crate::voters::Voters;
use crate::wire::{Body, Keys, Scheme, Signed};

/// The largest number of members at which all members send their messages directly to all others.
pub(super) const FULL_MESH_LIMIT: usize = 128;
/// In a large run, the number of voters that receive the heartbeats of a member without a vote, and report to others
/// whether it is alive.
const WATCHERS: usize = 8;
/// Number of voters that pass on a new message of another peer: a request to join or leave, a verdict, or the result of
/// a speed test.
const RELAYERS: usize = 2;
/// A peer repeats the votes of others to this many voters.
const LISTENERS: usize = 16;
/// With more voters than this, a peer repeats a verdict or an application only to this many, the first proposers of the round.
/// Such a message waits for a whole round, and its copies for 128 voters could fill a home line.
const REMINDED_VOTERS: usize = 8;

/// The data that all parts of the protocol read: the agreed state, this peer's keys, and the time.
pub(super) struct Context {
    /// The run's first settings.
    pub config: Arc<RunConfig>,
    /// The settings of the round in progress.
    pub settings: Arc<TypedSettings>,
    pub keys: Keys,
    pub vrf: VrfKeys,
    pub scheme: Scheme,
    /// Only in simulations: results of record checks, which all peers of this process share.
    pub cache: Option<Arc<StateCache>>,
    /// The time of the event in progress.
    pub now: Micros,
    /// The state after the last decided record.
    pub chain: Arc<ChainState>,
    /// The last decided records by round, each with the state before it.
    pub history: BTreeMap<Round, (Arc<ChainState>, Arc<CertifiedRecord>)>,
    pub voters: Arc<Voters>,
    pub topology: Topology,
    pub assignment: Assignment,
    /// The summers of the round in progress; none unless it sums by slice.
    pub seats: Seats,
    /// The root of the model after the last decided record. `None` until this peer has applied the record.
    pub model: Option<Hash>,
    /// The view (attempt to agree) in which the last record was decided.
    pub parent_view: View,
    /// The time at which this peer began the round in progress.
    pub round_began: Micros,
    pub deadline: Deadline,
    /// Whether this peer lost its log. If so, it signs no commit, vote or regroup statement until the next decision
    /// (restart, R19).
    pub observing: bool,
    /// Whether the user asked to leave the run.
    pub leaving: bool,
    /// Whether this peer only keeps and serves data. It neither trains nor audits.
    pub is_server: bool,
    /// Whether this peer rests, and stays only to pass on its votes or its update.
    pub stands_by: bool,
    /// The round of the update that this peer has finished before its rest, if it stands by in a run with validators.
    pub offered_round: Option<Round>,
    /// Whether this founder holds round 1 back until it has gathered members (R40).
    pub is_waiting: bool,
    /// If set, this peer is in no hurry to end the run with a model that has another root.
    pub judged_model: Option<Hash>,
    /// The last round in which this peer takes part.
    pub last_round: Option<Round>,
}

impl Context {
    pub fn me(&self) -> PeerId {
        self.keys.id()
    }

    pub fn view(&self) -> RunView<'_> {
        self.chain.view(&self.config)
    }

    pub fn deciders(&self) -> Deciders<'_> {
        self.chain.deciders(&self.config)
    }

    pub fn rules(&self) -> Rules<'_> {
        self.chain.rules(&self.config, self.scheme)
    }

    /// Returns this peer's signature of the open statement, if the chain waits for it and this peer agrees.
    pub fn statement_signature(&self) -> Option<Box<EvmSignature>> {
        let signature = self.chain.statements.sign(self.view(), &self.keys)?;
        (!self.chain.statements.would_dispossess(self.view(), &self.me())).then_some(signature)
    }

    /// The branch that this peer is on, and the round to be decided next.
    pub fn height(&self) -> (Branch, Round) {
        (self.chain.agreed.branch, self.chain.agreed.round.next())
    }

    /// The slot to be decided next, in view 0.
    pub fn slot(&self) -> Slot {
        self.chain.next_slot()
    }

    /// Whether a slot is on this peer's branch, or is that of a recent record from before a regroup.
    pub fn is_on_chain(&self, slot: &Slot) -> bool {
        let decided = self.history.get(&slot.round);
        slot.branch == self.chain.agreed.branch || decided.is_some_and(|(_, one)| one.record.slot == *slot)
    }

    pub fn is_member(&self, id: &PeerId) -> bool {
        self.chain.is_active(id)
    }

    /// Whether this peer is no member, or is on a contested branch without any of the voters from before. It then takes
    /// records from strangers too, because it may know none of the run's current members.
    pub fn is_outside(&self) -> bool {
        let contested = self.chain.authority.contested();
        let lacks_voters = contested.is_some_and(|before| !before.weights.iter().any(|(id, _)| self.is_member(id)));
        !self.is_member(&self.me()) || lacks_voters
    }

    /// Whether a peer is or was a member, and is not banned. The chain forgets members that have been away for long,
    /// but keeps the accounts of those that have worked.
    pub fn has_worked(&self, id: &PeerId) -> bool {
        match self.chain.member(id) {
            Some(member) => member.status != MemberStatus::Banned,
            None => self.chain.ledger.get(id).is_some(),
        }
    }

    /// Whether a peer is one of the run's first members. A branch forgets those whose work it has never counted.
    pub fn is_founder(&self, id: &PeerId) -> bool {
        self.config.genesis.iter().any(|founder| founder.id == *id)
    }

    /// Whether the round in progress has no training (R31).
    pub fn is_idle(&self) -> bool {
        self.chain.is_idle(&self.config)
    }

    /// Whether this peer stands by with an update for the round in progress.
    pub fn offers_update(&self) -> bool {
        self.offered_round == Some(self.height().1)
    }

    /// Whether this peer stands by in a run with validators, and has no update left to offer.
    pub fn has_nothing_to_offer(&self) -> bool {
        self.stands_by && self.chain.has_validators() && !self.offers_update()
    }

    /// Whether the round in progress sums by slice (R35).
    pub fn is_sliced(&self) -> bool {
        self.seats.slices() > 0
    }

    /// The number of bits in [`Heartbeat::held`].
    pub fn held_bits(&self) -> usize {
        self.topology.len() + SUMMERS * self.seats.slices()
    }

    /// Whether this peer has done all rounds that it was started for. Idle rounds do not count, so a peer that was
    /// started for more rounds than the run trains stays until the end.
    pub fn has_done_last_round(&self) -> bool {
        let done = || self.view().idle_after().unwrap_or(self.chain.agreed.round);
        self.last_round.is_some_and(|last| done() >= last)
    }

    /// Whether this peer signs off because it has done its last round. Its last audits are then excused.
    pub fn is_through(&self) -> bool {
        let others = || self.voters.total() - self.voters.weight_of(&self.me());
        self.has_done_last_round() && self.voters.quorum(others())
    }

    /// Whether this peer takes part in no further round.
    pub fn is_finished(&self) -> bool {
        self.has_done_last_round() || self.chain.has_ended(&self.config)
    }

    /// Whether a message for this slot is for another branch, or at least two rounds ahead of this peer.
    pub fn is_ahead(&self, slot: Slot) -> bool {
        let (branch, round) = self.height();
        slot.branch != branch || slot.round > round.next()
    }

    /// Checks a record with this hash against every rule of the chain and returns the state after it.
    pub fn check(&self, record: &Record, hash: Hash) -> Result<NextState, RuleViolation> {
        if let Some(cache) = &self.cache {
            return cache.apply(&self.chain, &self.config, record, hash, self.scheme);
        }
        let (next, notices) = self.chain.apply(&self.config, record, self.scheme)?;
        Ok((Arc::new(next), notices))
    }

    /// Sends a message to all members that need it. In a large run, these are not all members.
    pub fn send(&self, message: Signed, out: &mut Outbox) {
        out.push(match self.topology.audience(&message.body) {
            Some(to) => Effect::Multicast { to, message },
            None => Effect::Broadcast(message),
        });
    }

    /// Sends a message again that waits for a record.
    pub fn remind_proposers(&self, message: Signed, out: &mut Outbox) {
        if self.voters.len() > REMINDED_VOTERS {
            let first = self.voters.proposers(self.height().1).take(REMINDED_VOTERS);
            let to = first.map(|voter| voter.id).filter(|id| *id != self.me()).collect();
            out.push(Effect::Multicast { to, message });
        } else {
            self.send(message, out);
        }
    }

    /// Signs a message and sends it to all members that need it.
    pub fn sign_and_send(&self, body: Body, out: &mut Outbox) -> Signed {
        let message = self.keys.sign(&body);
        self.send(message.clone(), out);
        message
    }

    /// Sends a new message to all members that need it, if this peer has signed it, or is one of the two voters that
    /// pass on the signer's messages. So the message arrives even if one link fails, and not every peer has to repeat
    /// it.
    pub fn relay(&self, message: Signed, out: &mut Outbox) {
        if message.signer == self.me() || self.relays_for(&message.signer, RELAYERS) {
            self.send(message, out);
        }
    }

    /// Passes a new commit on to the members that fetch its blob without getting it from its author.
    pub fn pass_commit_on(&self, message: &Signed, out: &mut Outbox) {
        if !self.is_sliced() {
            self.tell_clients(message, out);
        }
    }

    /// In a large run, sends a new commit or sum to this peer's clients without a vote. Its signer sends it only to the voters.
    pub fn tell_clients(&self, message: &Signed, out: &mut Outbox) {
        let mesh = self.topology.partial.as_ref();
        if let Some(mesh) = mesh.filter(|_| !self.is_idle()) {
            let (to, message) = (mesh.clients.clone(), message.clone());
            out.push(Effect::Multicast { to, message });
        }
    }

    /// Whether this peer is one of the `count` voters that repeat a member's messages: those that follow the member in
    /// the order of ids.
    pub fn relays_for(&self, member: &PeerId, count: usize) -> bool {
        let (me, voters) = (self.me(), self.voters.len());
        let rank = |id: &PeerId| self.voters.rank(id);
        // A voter does not relay its own messages, so the count begins after it.
        let first = rank(member) + usize::from(self.voters.weight_of(member) > 0);
        self.voters.weight_of(&me) > 0 && *member != me && (rank(&me) + voters - first % voters) % voters < count
    }

    /// The voters that follow this peer in the order of ids. This peer repeats the votes of others to them.
    pub fn listeners(&self) -> Arc<[PeerId]> {
        let me = self.me();
        let all: Vec<PeerId> = self.voters.iter().map(|(id, _)| id).filter(|id| *id != me).collect();
        let start = all.partition_point(|id| *id < me);
        let (before, after) = all.split_at(start);
        after.iter().chain(before).take(LISTENERS).copied().collect()
    }
}

/// The effects and the jobs of the event in progress, in order.
#[derive(Default)]
pub(super) struct Outbox(Outputs);

impl Outbox {
    pub fn push(&mut self, effect: Effect) {
        self.0.effects.push(effect);
    }

    pub fn order(&mut self, job: Job) {
        self.0.jobs.push(job);
    }

    pub fn order_test(&mut self, task: TestTask) {
        self.0.tests.push(task);
    }

    pub fn pass_up(&mut self, heard: Heard) {
        self.0.heard = Some(heard);
    }

    pub fn notice(&mut self, notice: Notice) {
        self.push(Effect::Notice(notice));
    }

    pub fn warn(&mut self, warning: String) {
        self.notice(Notice::Warning(warning));
    }

    /// Reports to the user that this peer refused a message, blob or record of peer `from`.
    pub fn reject(&mut self, from: PeerId, kind: &'static str, reason: impl Into<String>) {
        let reason = reason.into();
        self.notice(Notice::Rejected {
            from,
            kind,
            reason,
            count: 1,
        });
    }

    pub fn take(&mut self) -> Outputs {
        std::mem::take(&mut self.0)
    }
}

/// The members of a round, and the receivers of this peer's messages.
#[derive(Default)]
pub(super) struct Topology {
    /// Active members, sorted by id. A [`MemberSet`] names members by their index in this list.
    members: Vec<PeerId>,
    /// The first slot with exactly the members in `members`. In all bitmaps ([`MemberSet`]) sent since then, each bit
    /// stands for the same member.
    since: Slot,
    /// The links of this peer in a large run. `None` in a small run, where all members hear each other.
    partial: Option<PartialMesh>,
}

/// The links of this peer in a large run.
struct PartialMesh {
    is_voter: bool,
    /// All voters but this peer.
    voters: Arc<[PeerId]>,
    /// The receivers of this peer's heartbeats.
    listeners: Arc<[PeerId]>,
    /// The members without a vote to which this peer offers shards.
    clients: Arc<[PeerId]>,
    /// For each member, the voters that watch it. A member's list is empty if the member is a voter, since all voters
    /// hear each other, or if this peer itself watches the member. There are no lists if this peer is not a voter.
    watchers: Vec<Vec<PeerId>>,
}

impl Topology {
    /// The topology of the round after `chain`.
    pub fn new(chain: &ChainState, voters: &Voters, me: &PeerId) -> Self {
        let members: Vec<PeerId> = chain.active().collect();
        let is_large = members.len() > FULL_MESH_LIMIT;
        let partial = is_large.then(|| PartialMesh::new(chain, &members, voters, me));
        Self {
            members,
            since: chain.next_slot(),
            partial,
        }
    }

    /// If the members are the same as in the `earlier` topology, takes over its first slot with these members.
    #[must_use]
    pub fn after(mut self, earlier: &Self) -> Self {
        if self.members == earlier.members && self.since.branch == earlier.since.branch {
            self.since.round = self.since.round.min(earlier.since.round);
        }
        self
    }

    /// Whether a bitmap that was sent in `slot` refers to the members of this topology. If the sender is a round ahead,
    /// this assumes that the members have not changed. Otherwise a peer that is one record behind would take all other
    /// members for dead.
    pub fn is_meant_by(&self, slot: Slot, bits: &MemberSet) -> bool {
        slot.branch == self.since.branch && slot.round >= self.since.round && bits.is_valid_for(self.members.len())
    }

    /// The number of members.
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// A member's index in bitmaps.
    pub fn index_of(&self, id: &PeerId) -> Option<usize> {
        self.members.binary_search(id).ok()
    }

    pub fn member_at(&self, index: usize) -> Option<PeerId> {
        self.members.get(index).copied()
    }

    /// The receivers of a message; `None`: all members.
    pub fn audience(&self, body: &Body) -> Option<Arc<[PeerId]>> {
        let mesh = self.partial.as_ref()?;
        match body {
            Body::Heartbeat(_) => Some(mesh.listeners.clone()),
            // A lost quorum concerns all members: any of them may be a survivor.
            Body::Regroup(_) => None,
            // A steward may use the peer of any member.
            Body::Amendment(_) | Body::Ballot(_) => None,
            _ => Some(mesh.voters.clone()),
        }
    }

    /// The members to which this peer keeps a connection.
    pub fn neighbours(&self) -> Vec<PeerId> {
        match &self.partial {
            Some(mesh) if !mesh.is_voter => mesh.voters.to_vec(),
            _ => self.members.clone(),
        }
    }

    /// If this peer has no vote in a large run, the voters, sorted. Their heartbeats tell it of all members.
    pub fn common_watchers(&self) -> Option<&[PeerId]> {
        let mesh = self.partial.as_ref().filter(|mesh| !mesh.is_voter)?;
        Some(&mesh.voters)
    }

    /// If this peer votes, the voters whose heartbeats tell it whether a member is alive. There are none if it hears the
    /// member directly.
    pub fn drawn_watchers(&self, index: usize) -> &[PeerId] {
        let watchers = self.partial.as_ref().and_then(|mesh| mesh.watchers.get(index));
        watchers.map_or(&[], Vec::as_slice)
    }
}

impl PartialMesh {
    fn new(chain: &ChainState, members: &[PeerId], voters: &Voters, me: &PeerId) -> Self {
        let run = &chain.agreed.run;
        let clients = Neighbours::draw(&chain.agreed.seed, members.iter().copied(), me).clients;
        let everyone: Vec<PeerId> = voters.iter().map(|(id, _)| id).collect();
        let is_voter = voters.weight_of(me) > 0;
        let watched = |id: &PeerId| match voters.weight_of(id) {
            0 => draw_watchers(run, id, &everyone),
            _ => Vec::new(),
        };
        let mut watchers: Vec<Vec<PeerId>> = match is_voter {
            true => members.iter().map(watched).collect(),
            false => Vec::new(),
        };
        let others: Arc<[PeerId]> = everyone.iter().copied().filter(|id| id != me).collect();
        let listeners = if is_voter {
            let watched_here = members.iter().zip(&watchers).filter(|(_, by)| by.contains(me));
            others.iter().copied().chain(watched_here.map(|(id, _)| *id)).collect()
        } else {
            draw_watchers(run, me, &everyone).into()
        };
        // For a member that this peer watches, it ignores other watchers. If watchers believed each other, they could
        // report a dead member as alive forever.
        watchers.iter_mut().filter(|by| by.contains(me)).for_each(Vec::clear);
        Self {
            is_voter,
            voters: others,
            listeners,
            clients: clients.into_iter().filter(|id| voters.weight_of(id) == 0).collect(),
            watchers,
        }
    }
}

/// Draws the watchers of a member: the voters with the lowest hashes for this member. A member can try ids until all
/// its watchers are liars, but gains little: even if they report it as alive, it is evicted if it delivers no work
/// (R15).
fn draw_watchers(run: &RunId, member: &PeerId, voters: &[PeerId]) -> Vec<PeerId> {
    let salt = word(&run.0) ^ word(&member.0).rotate_left(29);
    let mut drawn: Vec<(u64, PeerId)> = voters.iter().map(|id| (mixed(salt ^ word(&id.0)), *id)).collect();
    if drawn.len() > WATCHERS {
        drawn.select_nth_unstable(WATCHERS);
        drawn.truncate(WATCHERS);
    }
    drawn.sort_unstable();
    drawn.into_iter().map(|(_, id)| id).collect()
}

fn word(bytes: &[u8; 32]) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = *bytes;
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}

/// Hashes a number, like the last step of the generator SplitMix64.
fn mixed(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
