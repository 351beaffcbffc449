//! Leaving in good order: a member stays until the others can vote and sign statements without it (R30).
//!
//! Most members just send their request and stop. If the others need the leavers ([`crate::chain::handover`]), two
//! records follow at once: the first has the requests and opens a hand-over, the second has its signatures. Without
//! them, the others would have to regroup, or statements would stop.
//!
//! A round may take ten minutes, and a service manager gives little more than one. So the members that stay end their training
//! after the present step, and the first record counts these updates once they have arrived (`delivery.rs`). Nobody trains for
//! the second record.
//!
//! Members with at most a fifth of the weight may not take over the statements. They still get the votes, with one record,
//! because their work would otherwise be discarded when the leavers return. If no worker stays, a serving peer may get both
//! (`caretaker.rs`).

use crate::chain::handover;
use std::collections::BTreeMap;

use super::caretaker;
use super::contributions::Contributions;
use super::delivery::{Delivery, MAX_DELIVERY};
use super::peers::Peers;
use crate::chain::statements::OpenStatement;
use crate::evm::EvmSignature;
use crate::protocol::context::{Context, Outbox};
use crate::types::*;
use crate::wire::Body;

/// In a hurried round, voters wait for the first proposer this much longer than for later ones. It may have left.
const PROPOSER_GRACE: Micros = 2 * SECOND;
/// A hurried round goes on for this long if its updates are being exchanged.
const EXCHANGE_GRACE: Micros = 6 * SECOND;
/// A hurried round waits this long for members to end their step, and to encode their updates.
const FINISHING: Micros = 20 * SECOND;
/// Training waits this long for the signatures of a hand-over, which would end its round.
const SIGNING: Micros = 2 * SECOND;
/// A leaver stops waiting if the living voters have had no quorum for this long.
const QUORUM_GRACE: Micros = 5 * SECOND;
/// A leaver that has passed its votes on stays this long, so that the record reaches its heirs.
const DELIVERY: Micros = 2 * SECOND;
/// The last voter stays at most this long to hear whether a member can be its caretaker.
const CARETAKER_SEARCH: Micros = 5 * SECOND;

/// The most rounds in a row that a peer hurries, if that is at most half of those whose work gives weight. Otherwise liars
/// could cut every round short by leaving and joining, until the others had no weight.
const MAX_HURRIED: u64 = 8;
/// After this many other rounds, a peer may hurry one more.
const ROUNDS_PER_HURRY: u64 = 8;

#[derive(Default)]
pub(in crate::protocol) struct Leaving {
    /// Signatures of the open statement that wait for a record, by signer.
    signatures: BTreeMap<PeerId, EvmSignature>,
    /// The time since which the round in progress should end at once.
    hurried_since: Option<Micros>,
    /// Whether the round in progress is expected to end with the signatures of a hand-over, before any training.
    holds_training: bool,
    /// The number of rounds that must pass to make up for the hurried ones.
    owed_rounds: u64,
    /// The last time at which this peer was leaving, and the living voters had a quorum.
    quorum_at: Option<Micros>,
    /// The last time at which this peer was leaving, and heirs waited for its votes.
    bequeathed_at: Option<Micros>,
    /// The time at which this peer began to leave.
    left_at: Option<Micros>,
    delivery: Delivery,
}

impl Leaving {
    /// Drops the signatures that the chain does not wait for any more.
    pub fn start_round(&mut self, ctx: &Context, peers: &Peers) {
        self.holds_training = expects_signatures(ctx, peers);
        self.owed_rounds = match self.hurried_since.take() {
            Some(_) => self.owed_rounds + ROUNDS_PER_HURRY,
            None => self.owed_rounds.saturating_sub(1),
        };
        self.delivery.start_round(ctx);
        self.signatures
            .retain(|member, signature| ctx.chain.statements.awaits(ctx.view(), member, signature, ctx.scheme));
    }

    /// Keeps a signature if the chain waits for it. Its sender may be a record ahead or behind, so others are no offence.
    pub fn on_signature(&mut self, ctx: &Context, member: PeerId, signature: EvmSignature) {
        if !self.signatures.contains_key(&member)
            && ctx.chain.statements.awaits(ctx.view(), &member, &signature, ctx.scheme)
        {
            self.signatures.insert(member, signature);
        }
    }

    /// Sends this peer's signature if it cannot wait for a commit, and decides whether the round should end at once.
    /// `leavers` are the members whose requests to leave wait for a record.
    pub fn update(
        &mut self,
        ctx: &Context,
        peers: &Peers,
        contributions: &Contributions,
        leavers: &[PeerId],
        out: &mut Outbox,
    ) {
        let (chain, config) = (&ctx.chain, &ctx.config);
        let is_alive = |id: &PeerId| peers.is_alive(ctx, ctx.now, id);
        let is_urgent = chain.statements.is_urgent(chain.deciders(config), is_alive);
        // A caretaker becomes a signer, and has no commits that could carry its signature.
        let lacks_commits = ctx.is_server && !chain.has_validators() && !ctx.is_idle();
        // Nor has a validator, while it is busy with audits.
        if (is_urgent || ctx.leaving || lacks_commits || chain.has_validators())
            && let Some(signature) = ctx.statement_signature()
        {
            self.signatures.insert(ctx.me(), *signature);
            let (slot, signature) = (ctx.slot(), *signature);
            ctx.sign_and_send(Body::Signature(StatementSignature { slot, signature }), out);
        }
        let is_signed = is_urgent && chain.statements.would_accept(|id| self.signatures.contains_key(id));
        // One hand-over needs two records.
        let most = (config.membership.weight_window / 2).clamp(2, MAX_HURRIED);
        let may_hurry = self.owed_rounds + ROUNDS_PER_HURRY <= most * ROUNDS_PER_HURRY;
        let heirs = heirs_of_votes(ctx, peers, leavers);
        let is_ready = heirs.iter().any(|heir| holds_work_of(ctx, peers, heir, leavers));
        let should_hurry = may_hurry
            && (is_signed
                || is_ready
                || chain
                    .statements
                    .needs_leavers(chain.deciders(config), leavers, is_alive));
        self.holds_training &= should_hurry || ctx.now < ctx.round_began + SIGNING;
        let is_hurried = should_hurry && ctx.model.is_some();
        self.hurried_since = is_hurried.then(|| self.hurried_since.unwrap_or(ctx.now));
        let is_finishing = |since: Micros| {
            ctx.now < since + FINISHING
                && !self.holds_training
                && is_anybody_training(ctx, peers, contributions, leavers)
        };
        let is_expected = |since: Micros| is_finishing(since) || contributions.are_on_their_way(ctx, peers);
        let expects_updates = self.hurried_since.is_some_and(is_expected);
        self.delivery.update(ctx, contributions, expects_updates);
        if ctx.leaving {
            self.left_at.get_or_insert(ctx.now);
            self.bequeathed_at = (!heirs.is_empty()).then_some(ctx.now).or(self.bequeathed_at);
            let alive = peers.alive(ctx, ctx.now);
            let weight = alive.iter().map(|id| ctx.voters.weight_of(id)).sum();
            if ctx.voters.quorum(weight) {
                self.quorum_at = Some(ctx.now);
            }
        }
    }

    /// Whether voters accept an early proposal. They do so during the grace too, since the proposer may know of no update.
    pub fn is_hurried(&self) -> bool {
        self.hurried_since.is_some()
    }

    /// Whether this peer begins no training, because a hand-over is about to end the round.
    pub fn holds_training(&self) -> bool {
        self.holds_training
    }

    /// Whether signatures wait for a record.
    pub fn has_signatures(&self) -> bool {
        !self.signatures.is_empty()
    }

    /// Whether this peer's leave waits for finished updates, its own or those of a hurried round.
    pub fn awaits_updates(&self, ctx: &Context, peers: &Peers, leavers: &[PeerId]) -> bool {
        ctx.now < self.delivery.exchanging_until() || self.is_delivering(ctx, peers, leavers)
    }

    fn is_delivering(&self, ctx: &Context, peers: &Peers, leavers: &[PeerId]) -> bool {
        self.has_left_within(ctx, MAX_DELIVERY) && self.delivery.is_pending(ctx, peers, leavers)
    }

    fn has_left_within(&self, ctx: &Context, time: Micros) -> bool {
        self.left_at.is_some_and(|at| ctx.now < at + time)
    }

    /// Returns the round of a finished update that will not count if this peer stops now.
    pub fn lost_update(&self, ctx: &Context, peers: &Peers, leavers: &[PeerId]) -> Option<Round> {
        self.delivery.lost(ctx, peers, leavers)
    }

    /// Whether the first proposer should propose without waiting for contributions.
    pub fn is_cut_off(&self, ctx: &Context, contributions: &Contributions) -> bool {
        self.cutoff(contributions).is_some_and(|at| ctx.now >= at)
    }

    fn cutoff(&self, contributions: &Contributions) -> Option<Micros> {
        let since = self.hurried_since?;
        let is_exchanging = contributions.commits().any(|one| one.commit.tokens > 0);
        let earliest = if is_exchanging { since + EXCHANGE_GRACE } else { since };
        Some(self.delivery.exchanging_until().clamp(earliest, since + MAX_DELIVERY))
    }

    /// Whether the first proposer of a hurried round has had enough time.
    pub fn is_proposal_overdue(&self, ctx: &Context, contributions: &Contributions) -> bool {
        let patience = micros(ctx.settings.timing.view_timeout_secs) + PROPOSER_GRACE;
        self.cutoff(contributions).is_some_and(|at| ctx.now >= at + patience)
    }

    /// Whether this peer is leaving, and the others still need it.
    pub fn must_stay(&self, ctx: &Context, peers: &Peers, leavers: &[PeerId]) -> bool {
        let (chain, config, me) = (&ctx.chain, &ctx.config, ctx.me());

        let has_left = chain.members.has_left(&me);
        if has_left && self.bequeathed_at.is_some_and(|at| ctx.now < at + DELIVERY) {
            return true;
        }
        let awaits_caretaker = has_left && caretaker::unconfirmed(ctx).is_some_and(|id| peers.is_here(ctx, &id));
        let seeks_caretaker = self.has_left_within(ctx, CARETAKER_SEARCH) && caretaker::may_appear(ctx, peers);
        if awaits_caretaker || seeks_caretaker || self.is_delivering(ctx, peers, leavers) {
            return true;
        }
        let can_decide = self.quorum_at.is_some_and(|at| ctx.now < at + QUORUM_GRACE) && !ctx.is_finished();
        if !can_decide || !chain.statements.is_signer(&me) && ctx.voters.weight_of(&me) == 0 {
            return false;
        }
        if chain.has_validators() {
            // A removed validator stays until it has signed the statement that replaces it.
            let names_me = |open: &OpenStatement| open.next_voters.iter().any(|signer| signer.member == me);
            let is_replaced = chain.statements.open().is_some_and(|open| !names_me(open));
            let has_signed = self.signatures.contains_key(&me) || ctx.statement_signature().is_none();
            return !(chain.is_validator(&me) || (is_replaced && has_signed));
        }
        let is_alive = |id: &PeerId| peers.is_alive(ctx, ctx.now, id);
        let is_awaited = chain.members.has_left(&me)
            && chain.statements.is_urgent(chain.deciders(config), is_alive)
            && handover::has_heirs(chain.deciders(config), leavers);
        is_awaited
            || chain
                .statements
                .needs_leavers(chain.deciders(config), leavers, is_alive)
            || !heirs_of_votes(ctx, peers, leavers).is_empty()
    }

    /// Adds the waiting signatures to the changes of a record. A record has one change of a member at most, so the
    /// signature of a member that joins or leaves waits for the next.
    pub fn add_signatures(&self, mut changes: Vec<Change>) -> Vec<Change> {
        for (member, signature) in &self.signatures {
            if let Err(at) = changes.binary_search_by_key(&Subject::Member(*member), Change::subject) {
                changes.insert(at, Change::Signature(*member, *signature));
            }
        }
        changes
    }

    /// The size of the collections that grow with messages from other peers. The simulator checks that it stays
    /// bounded.
    pub fn load(&self) -> usize {
        self.signatures.len()
    }
}

/// Whether the last record has removed signers that now hand over, and the round has the time to wait for their signatures.
fn expects_signatures(ctx: &Context, peers: &Peers) -> bool {
    let (chain, timing) = (&ctx.chain, &ctx.settings.timing);
    let last = ctx.history.get(&chain.agreed.round);
    micros(timing.train_secs) + 2 * SIGNING <= micros(timing.collect_secs)
        && chain
            .statements
            .is_urgent(chain.deciders(&ctx.config), |id| peers.is_alive(ctx, ctx.now, id))
        && last.is_some_and(|(before, _)| before.active().any(|id| chain.members.has_left(&id)))
}

/// Whether a living member that stays has batches, and has sent no commit yet.
fn is_anybody_training(ctx: &Context, peers: &Peers, contributions: &Contributions, leavers: &[PeerId]) -> bool {
    let working = ctx.assignment.members.iter().map(|(id, _)| id);
    let mut staying = working.filter(|id| !leavers.contains(id) && !peers.is_server(id));
    !ctx.is_idle() && staying.any(|id| !contributions.has_commit_of(id) && peers.is_here(ctx, id))
}

/// Returns the members that could train on if a record took the votes of the `leavers`, and that get no hand-over. There
/// are none if the others have a quorum anyway. A few strangers of an open run inherit nothing.
fn heirs_of_votes(ctx: &Context, peers: &Peers, leavers: &[PeerId]) -> Vec<PeerId> {
    let (chain, config) = (&ctx.chain, &ctx.config);
    if leavers.is_empty() || chain.is_trained(config) {
        return Vec::new();
    }
    let mut staying = peers.alive(ctx, ctx.now);
    staying.retain(|id| !leavers.contains(id));
    let is_enough = ctx
        .voters
        .quorum(staying.iter().map(|id| ctx.voters.weight_of(id)).sum());
    let is_alive = |id: &PeerId| peers.is_alive(ctx, ctx.now, id);
    if is_enough
        || !peers.has_quorum(ctx)
        || chain
            .statements
            .needs_leavers(chain.deciders(config), leavers, is_alive)
    {
        return Vec::new();
    }
    let are_many = handover::has_heirs(chain.deciders(config), leavers);
    staying.retain(|id| {
        let has_worked = chain.is_established(id) || chain.members.trusted_tokens(id) > 0;
        has_worked && !peers.is_server(id) && (are_many || !chain.members.is_stranger(id))
    });
    let is_worker =
        |id: PeerId| !leavers.contains(&id) && (chain.is_established(&id) || chain.members.trusted_tokens(&id) > 0);
    if !chain.active().any(is_worker) {
        staying.extend(caretaker::candidate(ctx, peers, leavers));
    }
    staying
}

/// Whether an heir is in this round, and holds those contributions of the `leavers` that this peer holds. Leavers with a
/// quorum could otherwise count work that nobody else has.
fn holds_work_of(ctx: &Context, peers: &Peers, heir: &PeerId, leavers: &[PeerId]) -> bool {
    let current = |id: &PeerId| peers.heartbeat(id).filter(|one| one.slot == ctx.slot());
    let mut indices = leavers.iter().filter_map(|id| ctx.topology.index_of(id));
    let both = current(&ctx.me()).zip(current(heir));
    both.is_some_and(|(own, theirs)| indices.all(|at| theirs.held.contains(at) || !own.held.contains(at)))
}
