//! Heartbeats: which members are alive, which contributions they hold, and whether another process uses this peer's key
//! (R9, R15).
//!
//! # Two processes with one key
//! Suppose that a user copies a peer's directory and starts both copies. Each process believes that it is the peer.
//! Both train the same work, and sooner or later they sign two contradicting votes for one slot (branch, round and
//! view), which costs the key its voting weight (R22). One of them has to stop before that.
//!
//! A process does not start while members hear another one with its key ([`crate::node::key_use`]). If two start at the
//! same moment, both find the key free. Then the heartbeats decide:
//!
//! - Heartbeats are numbered. Each start of a process begins above the numbers of all earlier starts
//!   ([`first_sequence`]). So one of the two processes always has higher numbers, usually the one started later. The
//!   process with the higher numbers continues, and the other one stops.
//! - The two have no link to each other, but the other members hear both. If a member gets a heartbeat with an old
//!   number directly from a peer, it sends back the peer's heartbeat with the highest number. That heartbeat has the
//!   peer's own signature, so nobody can forge it.
//! - A process that sees a higher number than its own signs nothing from then on.
//! - Until then, each process also counts the prevotes of the other one, as all voters do. These prevotes may complete
//!   a polka (prevotes of more than 2/3 of the weight for one record), after which some voters vote for no other
//!   record. If the process did not count them, it could never vote with these voters.
//!
//! Until one process has stopped, the two may sign contradicting votes. Then the key loses its weight for some rounds,
//! because nobody can tell this from a lie. If a service manager starts the stopped process again, it finds the key in
//! use.

use crate::chain::friends::stall;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::chain::ledger::Account;
use crate::chain::limits::MOST_CHANGES;
use crate::chain::members::MAX_MEMBERS;
use crate::chain::sums::seats::SUMMERS;
use crate::config::scale::MAX_SLICES;
use crate::protocol::context::{Context, Outbox};
use crate::protocol::event::{Effect, Timer};
use crate::types::*;
use crate::wire::{Body, Signed};

/// A member counts as gone if this peer has not heard it for this time: three heartbeats in a row are missing. One
/// heartbeat later all members agree on that, within five seconds of a crash.
const SUSPECT_AFTER: Micros = 7 * SECOND / 2;
/// In its heartbeats, this peer reports a member as alive if it has heard the member within this time. The time is
/// shorter than [`SUSPECT_AFTER`], because others act on the report up to two heartbeats later.
const REPORT_ALIVE_WITHIN: Micros = 9 * SECOND / 4;
/// A heartbeat that reports new contributions waits for this time, so that it can report several at once.
const HEARTBEAT_PAUSE: Micros = SECOND / 20;
/// If there are many voters, a heartbeat that reports new contributions waits longer: [`HEARTBEAT_PAUSE`] for every
/// `PAUSE_VOTERS` voters.
const PAUSE_VOTERS: u64 = 32;
/// A member that sends heartbeats but delivers no work may stay for this many times `membership.evict_after_rounds`.
/// The time is long because a slow member needs ten rounds until its quota is as small as it gets.
const IDLE_PERIODS: u64 = 16;
/// The most members that stay without work because they serve data. Keys cost nothing, so further ones are evicted.
const MAX_SERVERS: usize = 8;
/// This peer reports its last record to this many former members, one after another: those with the most work. There is
/// a limit because most former members of a long run never come back.
const MAX_CONTACTED: usize = 32;
/// The greatest length of a bitmap in bytes. It has one bit for each member. The last record before the run is full may
/// admit several members at once.
const MAX_BITMAP: usize = (MAX_MEMBERS + MOST_CHANGES).div_ceil(8);
/// The smallest distance between the first heartbeat numbers of two starts of a peer: as many heartbeats as a process
/// sends in three months. A first number is the time of the start in microseconds, so this distance is 17 seconds. If
/// two processes start from copies of one disk, the later one has higher numbers, unless both start within 17 seconds
/// of the last start that the disk knows.
const STARTS_APART: u64 = 1 << 24;

/// Returns the first number for the heartbeats of a new start. `last` is the first number of the start before, as
/// stored on the disk (0: none). `wall` is this machine's time in microseconds since 1970, which may have been set
/// back. `random` is drawn by each start, so that two copies that start at the same moment get different numbers.
pub fn first_sequence(last: u64, wall: u64, random: u16) -> u64 {
    let next = match last {
        0 => 0,
        last => last.saturating_add(STARTS_APART),
    };
    wall.max(next).saturating_add(random.into())
}

/// The other members, as this peer knows them from their heartbeats.
pub(in crate::protocol) struct Peers {
    /// The newest heartbeat of each member, this peer's own included.
    heartbeats: BTreeMap<PeerId, Heartbeat>,
    /// The signature and the time of arrival of each heartbeat in `heartbeats`, except this peer's own.
    arrivals: BTreeMap<PeerId, (Signature, Micros)>,
    /// When, and in which round, each member was last heard directly.
    heard: BTreeMap<PeerId, (Micros, Round)>,
    /// The members whose heartbeats say that they only serve data.
    servers: BTreeSet<PeerId>,
    /// The members that have asked to leave in the round in progress.
    signed_off: BTreeSet<PeerId>,
    /// The last heartbeat that this peer sent to all.
    last_sent: Option<Signed>,
    /// The number of this peer's last heartbeat.
    sequence: u64,
    /// Whether a heartbeat that reports new contributions is already scheduled.
    is_scheduled: bool,
    /// Whether another process uses this peer's key.
    key_in_use: bool,
}

impl Peers {
    pub fn new(sequence: u64) -> Self {
        Self {
            heartbeats: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            heard: BTreeMap::new(),
            servers: BTreeSet::new(),
            signed_off: BTreeSet::new(),
            last_sent: None,
            sequence,
            is_scheduled: false,
            key_in_use: false,
        }
    }

    /// Forgets all peers that are no members any more.
    pub fn start_round(&mut self, ctx: &Context) {
        let members: BTreeSet<PeerId> = ctx.chain.active().collect();
        self.heartbeats.retain(|id, _| members.contains(id));
        self.arrivals.retain(|id, _| members.contains(id));
        self.heard.retain(|id, _| members.contains(id));
        self.servers.retain(|id| members.contains(id));
        self.signed_off.clear();
        self.is_scheduled = false;
    }

    /// Takes the members of a new roster for alive, until they have had time to speak.
    pub fn expect_all(&mut self, ctx: &Context) {
        self.heartbeats.clear();
        self.heard = ctx.chain.active().map(|id| (id, (ctx.now, ctx.height().1))).collect();
    }

    /// Notes that a member is alive, because it delivered a message itself. A message that others pass on would not
    /// show that.
    pub fn on_direct_message(&mut self, ctx: &Context, from: PeerId) {
        self.heard.insert(from, (ctx.now, ctx.height().1));
    }

    /// Takes a member's request to leave. A validator sends one too, although no record takes it.
    pub fn on_leave(&mut self, ctx: &Context, message: &Signed) {
        if message.body.slot() == ctx.slot() {
            self.signed_off.insert(message.signer);
        }
    }

    pub fn has_signed_off(&self, id: &PeerId) -> bool {
        self.signed_off.contains(id)
    }

    /// Returns the heartbeat of a message if it is newer than the signer's last one, and if its bitmaps fit the number
    /// of members.
    pub fn check_heartbeat<'a>(
        &self,
        ctx: &Context,
        from: PeerId,
        message: &'a Signed,
        out: &mut Outbox,
    ) -> Option<&'a Heartbeat> {
        let (signer, Body::Heartbeat(heartbeat)) = (message.signer, &message.body) else {
            return None;
        };
        let is_current = heartbeat.slot == ctx.slot();
        let fits = |bits: &MemberSet, more_bytes: usize, len: usize| {
            bits.bytes() <= MAX_BITMAP + more_bytes && (!is_current || bits.is_valid_for(len))
        };
        let sum_bytes = (SUMMERS * MAX_SLICES as usize).div_ceil(8);
        let members_fit = |bits: &MemberSet| fits(bits, 0, ctx.topology.len());
        if !(fits(&heartbeat.held, sum_bytes, ctx.held_bits())
            && members_fit(&heartbeat.alive)
            && members_fit(&heartbeat.heard))
        {
            out.reject(signer, "have", "its bitmaps don't fit the members");
            return None;
        }
        match self.heartbeats.get(&signer).map(|known| known.sequence) {
            Some(known) if known > heartbeat.sequence && from == signer => {
                self.report_duplicate_key(signer, out);
                None
            }
            Some(known) if known >= heartbeat.sequence => None,
            _ => Some(heartbeat),
        }
    }

    /// Stores a member's heartbeat.
    pub fn store_heartbeat(&mut self, ctx: &Context, message: &Signed, heartbeat: &Heartbeat) {
        let is_current = heartbeat.slot == ctx.slot() && ctx.topology.index_of(&message.signer).is_some();
        match heartbeat.presence.filter(|_| is_current) {
            Some(Presence::Serving) => drop(self.servers.insert(message.signer)),
            Some(Presence::Steady) => drop(self.servers.remove(&message.signer)),
            Some(Presence::Returning) | None => {}
        }
        self.arrivals.insert(message.signer, (message.signature, ctx.now));
        self.heartbeats.insert(message.signer, heartbeat.clone());
    }

    /// Sends this peer's last heartbeat to a stranger (a peer that is no member) whose last record is older. The
    /// stranger may be new, or may not know that it was evicted.
    pub fn answer_stranger(&self, ctx: &Context, stranger: PeerId, heartbeat: &Heartbeat, out: &mut Outbox) {
        let is_behind = heartbeat.tip_round < ctx.chain.agreed.round;
        if let Some(mine) = self.last_sent.clone().filter(|_| is_behind) {
            out.push(Effect::Send(stranger, mine));
        }
    }

    /// The newest heartbeat of another member, with its signature.
    pub fn signed_heartbeat(&self, signer: &PeerId) -> Option<Signed> {
        Some(Signed {
            signer: *signer,
            body: Body::Heartbeat(self.heartbeats.get(signer)?.clone()),
            signature: self.arrivals.get(signer)?.0,
        })
    }

    /// Called when a peer has sent an old heartbeat. Sends it the newest heartbeat that was signed with its key, so
    /// that the process learns that another process uses this key.
    fn report_duplicate_key(&self, signer: PeerId, out: &mut Outbox) {
        if let Some(newest) = self.signed_heartbeat(&signer) {
            out.push(Effect::Send(signer, newest));
        }
    }

    /// Takes a heartbeat with this peer's own signature. A higher number than this process has used comes from another
    /// process with the same key.
    pub fn on_own_heartbeat(&mut self, ctx: &Context, heartbeat: &Heartbeat) {
        self.key_in_use |= heartbeat.slot.run == ctx.chain.agreed.run && heartbeat.sequence > self.sequence;
    }

    pub fn is_key_in_use(&self) -> bool {
        self.key_in_use
    }

    /// Sends a heartbeat soon, to report new contributions or speed-test results.
    pub fn schedule_heartbeat(&mut self, ctx: &Context, out: &mut Outbox) {
        if !std::mem::replace(&mut self.is_scheduled, true) {
            let factor = (ctx.voters.len() as u64 / PAUSE_VOTERS).max(1);
            out.push(Effect::SetTimer(Timer::Heartbeat, ctx.now + HEARTBEAT_PAUSE * factor));
        }
    }

    /// Sends a heartbeat. `held` are the members whose contributions this peer holds, by index. `speeds` are this
    /// peer's findings about the speed tests in progress ([`Heartbeat::speeds`]). `was_away`: this peer has
    /// missed a part of the round in progress.
    pub fn send_heartbeat(
        &mut self,
        ctx: &Context,
        held: &BTreeSet<usize>,
        speeds: u32,
        was_away: bool,
        duty: Option<Duty>,
        out: &mut Outbox,
    ) {
        self.is_scheduled = false;
        let members = ctx.topology.len();
        let member = |index: usize| ctx.topology.member_at(index).unwrap_or_default();
        // A peer without a vote has the same watchers for all members, so it collects their reports once.
        let common: Option<(Vec<_>, Vec<_>)> = ctx.topology.common_watchers().map(|_| {
            let alive = self.alive_reports(ctx, ctx.now, 0).collect();
            (alive, self.heard_reports(ctx, 0).collect())
        });
        let alive = MemberSet::new(members, |index| {
            let is_heard = || self.heard_within(ctx, ctx.now, &member(index), REPORT_ALIVE_WITHIN);
            match &common {
                Some((reports, _)) => confirm(reports.iter().copied(), index) || is_heard(),
                None => is_heard() || confirm(self.alive_reports(ctx, ctx.now, index), index),
            }
        });
        let heard = MemberSet::new(members, |index| {
            let is_heard = || self.heard_recently(ctx, &member(index));
            match &common {
                Some((_, reports)) => reports.iter().any(|heard| heard.contains(index)) || is_heard(),
                None => is_heard() || self.is_reported_recently(ctx, index),
            }
        });

        let own = ctx.topology.index_of(&ctx.me());

        // A leaver delivers nothing further, so no proposer or summer should wait for it. That may be this peer itself.
        let has_finished = ctx.leaving && !was_away && own.is_some_and(|own| !held.contains(&own));
        // The validators must wait for the update of a member that stands by.
        let only_serves = (ctx.is_server && !ctx.offers_update()) || has_finished || ctx.observing;
        if only_serves {
            self.servers.insert(ctx.me());
        } else if !ctx.leaving {
            self.servers.remove(&ctx.me());
        }
        let presence = own.map(|_| match (only_serves, was_away) {
            (true, _) => Presence::Serving,
            (false, true) => Presence::Returning,
            (false, false) => Presence::Steady,
        });
        let heartbeat = Heartbeat {
            held: MemberSet::new(ctx.held_bits(), |index| held.contains(&index)),
            alive,
            heard,
            speeds,
            presence,
            duty,
            ..self.next_heartbeat(ctx)
        };
        self.heartbeats.insert(ctx.me(), heartbeat.clone());
        self.last_sent = Some(ctx.sign_and_send(Body::Heartbeat(heartbeat), out));
    }

    /// Reports this peer's last record (its tip) to one former member, another one each second. After a split, the two
    /// sides have evicted each other, and would otherwise never learn of each other's branch (R21).
    pub fn contact_absent_peer(&mut self, ctx: &Context, out: &mut Outbox) {
        let is_absent =
            |account: &&Account| account.id != ctx.me() && !ctx.is_member(&account.id) && ctx.has_worked(&account.id);
        let mut absent: Vec<&Account> = ctx.chain.ledger.accounts().filter(is_absent).collect();
        absent.sort_by_key(|account| Reverse(account.tokens));
        let turns = absent.len().clamp(1, MAX_CONTACTED);
        let turn = usize::try_from(ctx.now / SECOND).unwrap_or(0) % turns;
        if let Some(account) = absent.get(turn) {
            self.send_tip(ctx, account.id, out);
        }
    }

    /// Sends one peer a heartbeat, so that it learns of this peer's last record (its tip).
    pub fn send_tip(&mut self, ctx: &Context, to: PeerId, out: &mut Outbox) {
        let message = ctx.keys.sign(&Body::Heartbeat(self.next_heartbeat(ctx)));
        out.push(Effect::Send(to, message));
    }

    /// Creates a heartbeat with the next number. It reports the same as this peer's last one of this round, since its
    /// receiver may pass it on to anybody.
    fn next_heartbeat(&mut self, ctx: &Context) -> Heartbeat {
        self.sequence += 1;
        let nobody = || MemberSet::new(ctx.topology.len(), |_| false);
        let last = self.heartbeats.get(&ctx.me()).filter(|last| last.slot == ctx.slot());
        let reported = |set: fn(&Heartbeat) -> &MemberSet| last.map_or_else(nobody, |last| set(last).clone());
        Heartbeat {
            slot: ctx.slot(),
            sequence: self.sequence,
            tip: ctx.chain.agreed.record,
            tip_round: ctx.chain.agreed.round,
            held: last.map_or_else(|| MemberSet::new(ctx.held_bits(), |_| false), |last| last.held.clone()),
            alive: reported(|last| &last.alive),
            heard: reported(|last| &last.heard),
            speeds: last.map_or(0, |last| last.speeds),
            presence: last.and_then(|last| last.presence),
            duty: last.and_then(|last| last.duty),
        }
    }

    /// Whether a member says that it only serves data.
    pub fn is_server(&self, id: &PeerId) -> bool {
        self.servers.contains(id)
    }

    /// The newest heartbeat of a member.
    pub fn heartbeat(&self, id: &PeerId) -> Option<&Heartbeat> {
        self.heartbeats.get(id)
    }

    /// Whether the newest heartbeat of another member is so old that it may date from before a break.
    pub fn has_stale_heartbeat(&self, ctx: &Context, id: &PeerId) -> bool {
        self.arrivals
            .get(id)
            .is_some_and(|(_, at)| at + SUSPECT_AFTER <= ctx.now)
    }

    /// All newest heartbeats.
    pub fn heartbeats(&self) -> impl Iterator<Item = (PeerId, &Heartbeat)> {
        self.heartbeats.iter().map(|(id, heartbeat)| (*id, heartbeat))
    }

    /// The newest heartbeat of each member that is in the same round as this peer.
    pub fn current(&self, ctx: &Context) -> impl Iterator<Item = (PeerId, &Heartbeat)> {
        let slot = ctx.slot();
        self.heartbeats().filter(move |(_, heartbeat)| heartbeat.slot == slot)
    }

    /// Whether this peer itself has heard the member within `time`. A member that observes without its log (R19) counts as unheard,
    /// so that nobody waits for its vote. Only a validator may resume voting in that round.
    pub fn heard_within(&self, ctx: &Context, now: Micros, id: &PeerId, time: Micros) -> bool {
        *id == ctx.me() || (self.has_spoken_within(now, id, time) && !self.says_it_observes(ctx, id))
    }

    /// Whether a member that is no validator runs without its log. It shares its records, but does not vote in this round.
    pub fn is_observer(&self, ctx: &Context, now: Micros, id: &PeerId) -> bool {
        self.has_spoken_within(now, id, SUSPECT_AFTER) && self.says_it_observes(ctx, id)
    }

    fn has_spoken_within(&self, now: Micros, id: &PeerId, time: Micros) -> bool {
        self.heard.get(id).is_some_and(|(at, _)| at + time > now)
    }

    fn says_it_observes(&self, ctx: &Context, id: &PeerId) -> bool {
        self.voting(id) == Voting::Suspended && !ctx.chain.is_validator(id)
    }

    fn hears(&self, ctx: &Context, now: Micros, id: &PeerId) -> bool {
        self.heard_within(ctx, now, id, SUSPECT_AFTER)
    }

    /// Whether a member is alive: this peer has heard it in the last seconds, or the voters that watch the member
    /// report so.
    pub fn is_alive(&self, ctx: &Context, now: Micros, id: &PeerId) -> bool {
        let index = || ctx.topology.index_of(id);
        self.hears(ctx, now, id) || index().is_some_and(|index| confirm(self.alive_reports(ctx, now, index), index))
    }

    /// Whether a member is alive, and not known to be on another branch, or to have suspended its voting.
    pub fn is_here(&self, ctx: &Context, id: &PeerId) -> bool {
        let is_elsewhere = |one: &Heartbeat| one.slot.branch != ctx.height().0;
        self.is_alive(ctx, ctx.now, id)
            && !self.heartbeat(id).is_some_and(is_elsewhere)
            && self.voting(id) != Voting::Suspended
    }

    /// Returns whether a member has its log of votes, as far as its heartbeats tell.
    pub fn voting(&self, id: &PeerId) -> Voting {
        let duty = self.heartbeat(id).and_then(|one| one.duty);
        duty.unwrap_or_default().voting
    }

    /// Whether the living voters on this branch have more than 2/3 of the weight.
    pub fn has_quorum(&self, ctx: &Context) -> bool {
        let living = ctx.voters.iter().filter(|(id, _)| self.is_here(ctx, id));
        ctx.voters.quorum(living.map(|(_, weight)| weight).sum())
    }

    /// The members that are alive, this peer included.
    pub fn alive(&self, ctx: &Context, now: Micros) -> Vec<PeerId> {
        ctx.chain.active().filter(|id| self.is_alive(ctx, now, id)).collect()
    }

    /// Whether this peer itself has heard the member within the last `membership.evict_after_rounds` rounds (R15).
    fn heard_recently(&self, ctx: &Context, id: &PeerId) -> bool {
        let round = ctx.height().1;
        let recently = |at: &Round| at.0 + ctx.config.membership.evict_after_rounds > round.0;
        self.hears(ctx, ctx.now, id) || self.heard.get(id).is_some_and(|(_, at)| recently(at))
    }

    /// Whether this peer, or a voter that watches the member, has heard it within the last
    /// `membership.evict_after_rounds` rounds (R15).
    pub fn is_heard_recently(&self, ctx: &Context, id: &PeerId) -> bool {
        let index = ctx.topology.index_of(id);
        self.heard_recently(ctx, id) || index.is_some_and(|index| self.is_reported_recently(ctx, index))
    }

    /// Whether a voter that watches this member has heard it within the last `membership.evict_after_rounds` rounds
    /// (R15).
    fn is_reported_recently(&self, ctx: &Context, index: usize) -> bool {
        self.heard_reports(ctx, index).any(|heard| heard.contains(index))
    }

    /// The sets [`Heartbeat::heard`] of this round from the voters that watch a member.
    fn heard_reports(&self, ctx: &Context, index: usize) -> impl Iterator<Item = &MemberSet> {
        let slot = ctx.slot();
        let current = self.reports(ctx, ctx.now, index).filter(move |one| one.slot == slot);
        current.map(|one| &one.heard)
    }

    /// The sets [`Heartbeat::alive`] from the voters that watch a member.
    fn alive_reports(&self, ctx: &Context, now: Micros, index: usize) -> impl Iterator<Item = &MemberSet> {
        let all = self.reports(ctx, now, index);
        let meant = all.filter(|one| ctx.topology.is_meant_by(one.slot, &one.alive));
        meant.map(|one| &one.alive)
    }

    /// The newest heartbeats of the voters that watch a member, and that this peer hears.
    fn reports(&self, ctx: &Context, now: Micros, index: usize) -> impl Iterator<Item = &Heartbeat> {
        // A peer without a vote hears few voters, so it searches from the heartbeats' side.
        let common = ctx.topology.common_watchers().into_iter();
        let common = common.flat_map(|voters| {
            self.heartbeats
                .iter()
                .filter(|(by, _)| voters.binary_search(by).is_ok())
        });
        let drawn = ctx.topology.drawn_watchers(index).iter();
        let all = common.chain(drawn.filter_map(|by| self.heartbeats.get_key_value(by)));
        all.filter(move |(by, _)| self.hears(ctx, now, by)).map(|(_, one)| one)
    }

    /// Whether a member has delivered no work for so long that it may be evicted although it still sends heartbeats
    /// (eviction, R15). Heartbeats alone cost nothing.
    fn is_idle(&self, ctx: &Context, id: &PeerId) -> bool {
        let rounds = IDLE_PERIODS.saturating_mul(ctx.config.membership.evict_after_rounds);
        let has_missed = |id: &PeerId, rounds: u64| {
            let member = ctx.chain.member(id);
            member.is_some_and(|member| u64::from(member.missed_rounds) >= rounds)
        };
        // If the model has diverged, no voter can deliver. All must keep their votes, for a rollback.
        let is_stuck = || ctx.voters.iter().all(|(id, _)| has_missed(&id, 1));
        let is_needed = || {
            let votes = ctx.voters.weight_of(id) > 0;
            let has_worked = ctx.chain.ledger.get(id).is_some_and(|account| account.tokens > 0);
            (votes && is_stuck())
                || ((votes || has_worked) && stall::is_stalled(ctx.view()))
                || (self.is_server(id) && self.older_servers(ctx, id) < MAX_SERVERS)
        };
        has_missed(id, rounds) && !is_needed()
    }

    /// The number of serving members that joined before this one.
    fn older_servers(&self, ctx: &Context, id: &PeerId) -> usize {
        let rank = |id: &PeerId| ctx.chain.member(id).map(|member| (member.joined, member.id));
        let active = self.servers.iter().filter(|other| ctx.chain.is_active(other));
        active.filter(|other| rank(other) < rank(id)).count()
    }

    /// Whether this peer objects to the eviction of a member, because the member was heard recently and is not idle
    /// (R15).
    pub fn must_stay(&self, ctx: &Context, id: &PeerId) -> bool {
        !self.is_idle(ctx, id) && self.is_heard_recently(ctx, id)
    }

    /// Returns the members to evict in the next record: those that more than 2/3 of the weight have not heard for some
    /// rounds, and those that send heartbeats but deliver no work (eviction, R15). A voter is evicted alone. Members
    /// without a vote take up to half of a record's changes, so that idle keys cannot join faster than they go.
    pub fn members_to_evict(&self, ctx: &Context) -> Vec<PeerId> {
        let slot = ctx.slot();
        let may_be_evicted = |id: &PeerId| {
            let change = Change::Evict(*id);
            ctx.rules().check_change(&change).is_ok() && !self.must_stay(ctx, id)
        };
        let weight_without_it = |id: &PeerId| -> u64 {
            let Some(index) = ctx.topology.index_of(id) else {
                return 0;
            };
            let misses = |voter: &PeerId| {
                let heartbeat = self.heartbeats.get(voter).filter(|heartbeat| heartbeat.slot == slot);
                heartbeat.is_some_and(|heartbeat| !heartbeat.heard.contains(index))
            };
            let voters = ctx.voters.iter().filter(|(voter, _)| misses(voter));
            voters.map(|(_, weight)| weight).sum()
        };
        let members = ctx.chain.members.all().iter().map(|member| member.id);
        let (voters, others): (Vec<PeerId>, Vec<PeerId>) = members
            .filter(may_be_evicted)
            .filter(|id| self.is_idle(ctx, id) || ctx.voters.quorum(weight_without_it(id)))
            .partition(|id| ctx.voters.weight_of(id) > 0);
        // The only voter stays even if it cannot train, since nobody else could decide a record.
        match voters.first().filter(|_| ctx.voters.len() > 1) {
            Some(voter) => vec![*voter],
            None => others.into_iter().take(ctx.view().max_changes() / 2).collect(),
        }
    }

    /// The size of the collections that grow with messages from other peers. The simulator checks that it stays
    /// bounded.
    pub fn load(&self) -> usize {
        self.heartbeats.len() + self.arrivals.len() + self.heard.len()
    }
}

/// Whether two watchers report a member as alive. One report is enough only if there is no other, because a single report
/// may be outdated.
fn confirm<'a>(reports: impl Iterator<Item = &'a MemberSet>, index: usize) -> bool {
    let (mut count, mut alive) = (0, 0);
    for report in reports {
        count += 1;
        alive += u32::from(report.contains(index));
        if alive == 2 {
            return true;
        }
    }
    count == 1 && alive == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_counts_from_above_all_earlier_ones_whatever_the_clock_shows() {
        let now = 1_800_000_000_000_000;
        let minute = 60_000_000;
        let first = first_sequence(0, now, 7);
        assert_eq!(first, now + 7);
        assert!(
            first_sequence(first, now / 2, 0) >= first + STARTS_APART,
            "the clock was set back"
        );
        let copies = |later: u64| first_sequence(first, now + minute + later, 0);
        assert!(copies(1_000_000) > copies(0) + 900_000, "of two copies the later");
        assert_ne!(
            first_sequence(first, now, 1),
            first_sequence(first, now, 2),
            "two copies at once"
        );
    }
}
