//! The functions with which a driver reads a peer's state.

use std::sync::Arc;

use crate::chain::ChainState;
use crate::chain::validators::Validators;
use crate::protocol::State;
use crate::protocol::round::departure::{self, UnopenedRound};
use crate::protocol::round::idle;
use crate::protocol::steering::amendments::OpenAmendment;
use crate::types::*;
use crate::voters::Voters;
use crate::wire::Signed;

impl State {
    /// The state after the last decided record.
    pub fn chain(&self) -> &Arc<ChainState> {
        &self.ctx.chain
    }

    /// The root of the model after the last decided record. `None` until this peer has applied the record.
    pub fn model_root(&self) -> Option<Hash> {
        self.ctx.model
    }

    /// This peer's id.
    pub fn id(&self) -> PeerId {
        self.ctx.me()
    }

    /// The voters of the round in progress, with their weights.
    pub fn voters(&self) -> &Voters {
        &self.ctx.voters
    }

    /// The members that are alive, this peer included.
    pub fn alive(&self, now: Micros) -> Vec<PeerId> {
        self.peers.alive(&self.ctx, now)
    }

    pub(crate) fn is_alive(&self, now: Micros, id: &PeerId) -> bool {
        self.peers.is_alive(&self.ctx, now, id)
    }

    /// The newest heartbeat of a member that is alive, with the member's signature.
    pub fn newest_heartbeat(&self, now: Micros, id: &PeerId) -> Option<Signed> {
        self.peers
            .is_alive(&self.ctx, now, id)
            .then(|| self.peers.signed_heartbeat(id))?
    }

    /// For each member, the last round that it has decided, according to its heartbeat.
    pub fn tips(&self) -> impl Iterator<Item = (PeerId, Round)> {
        let heartbeats = self.peers.heartbeats();
        heartbeats.map(|(id, heartbeat)| (id, heartbeat.tip_round))
    }

    /// Whether a member reports that it has decided the round of `slot`, on the same branch. Only then can the member
    /// answer auditors' requests about this round.
    pub fn has_decided(&self, member: &PeerId, slot: &Slot) -> bool {
        let heartbeat = self.peers.heartbeat(member);
        heartbeat.is_some_and(|one| one.slot.branch == slot.branch && one.tip_round >= slot.round)
    }

    /// Whether this peer has the run's newest records, apart from one that may have been decided a moment ago. Voters with a
    /// quorum must be alive, and most of the weight of the others whose heartbeats arrive here must have no later record.
    pub(crate) fn is_up_to_date(&self, now: Micros) -> bool {
        let (voters, agreed, me) = (&self.ctx.voters, &self.ctx.chain.agreed, self.ctx.me());
        let own = voters.weight_of(&me);
        let (mut alive, mut heard, mut level) = (own, 0, 0);
        for (id, weight) in voters.iter().filter(|(id, _)| *id != me && self.is_alive(now, id)) {
            alive += weight;
            let is_fresh = !self.peers.has_stale_heartbeat(&self.ctx, &id);
            if let Some(heartbeat) = self.peers.heartbeat(&id).filter(|_| is_fresh) {
                heard += weight;
                let is_level = heartbeat.slot.branch == agreed.branch && heartbeat.tip_round <= agreed.round.next();
                level += weight * u64::from(is_level);
            }
        }
        voters.quorum(own) || (voters.quorum(alive) && 2 * level > heard)
    }

    /// The living members whose contributions this peer still lacks, if they are few and the round waits only for them.
    pub(crate) fn awaited(&self, now: Micros) -> Vec<PeerId> {
        let (working, held) = (&self.ctx.assignment.members, &self.contributions);
        let is_held = |id: &PeerId| held.commit_of(id).is_some_and(|one| held.holds(&one.commit.blob));
        let is_expected = |id: &PeerId| !self.peers.is_server(id) && self.is_alive(now, id);
        let lacking = working
            .iter()
            .map(|(id, _)| *id)
            .filter(|id| !is_held(id) && is_expected(id));
        let most = working.len().div_ceil(8);
        let lacking: Vec<PeerId> = lacking.take(most + 1).collect();
        let others_are_here = working.iter().any(|(id, _)| is_held(id));
        if lacking.len() <= most && others_are_here {
            lacking
        } else {
            Vec::new()
        }
    }

    /// The absent voters without which this peer neither trains nor begins a branch.
    pub(crate) fn awaited_voters(&self, now: Micros) -> Vec<PeerId> {
        self.absence.awaited(&self.ctx, &self.peers, now)
    }

    /// The newest report of each validator that is alive, this peer included.
    pub(crate) fn duties(&self, now: Micros) -> Vec<(PeerId, Duty)> {
        let validators = self.ctx.chain.validators().into_iter().flat_map(Validators::ids);
        let duty = |id: PeerId| self.peers.heartbeat(&id).and_then(|one| one.duty).unwrap_or_default();
        validators
            .filter(|id| self.is_alive(now, id))
            .map(|id| (id, duty(id)))
            .collect()
    }

    /// The verdicts of this peer's recent audits that have matched.
    pub(crate) fn own_matches(&self) -> &Vec<Verdict> {
        self.audits.matches()
    }

    /// The matches of other auditors that wait for a record. An auditor that has signed off cannot send them again (R25).
    pub(crate) fn pooled_matches(&self) -> Vec<SignedVerdict> {
        self.pool.others_matches(&self.ctx).cloned().collect()
    }

    /// Shards of all contributions that the round in progress may count.
    pub fn current_shards(&self) -> impl Iterator<Item = Hash> {
        let recovered = self.regrouping.recovered_update();
        let sums = self.sums.blobs(&self.ctx).map(|(_, one)| one);
        let named = self.proposals.contributions().chain(recovered).chain(sums);
        let named = named.flat_map(|one| one.commit.shards.iter().copied());
        self.contributions.shards().chain(named)
    }

    /// Whether this peer has done all rounds that it was started for.
    pub fn is_finished(&self) -> bool {
        self.ctx.has_done_last_round()
    }

    pub(crate) fn is_server(&self) -> bool {
        self.ctx.is_server
    }

    /// The amendments that may still pass, sorted by id.
    pub fn open_amendments(&self) -> Vec<OpenAmendment> {
        self.amendments.open()
    }

    /// Whether this peer has waited in vain for enough members to end its idle run (R31). It should stop.
    pub fn is_stranded(&self, now: Micros) -> bool {
        let lacks_voters = idle::is_stranded(&self.ctx, &self.peers, now);
        lacks_voters && !self.absence.awaits_rest(&self.ctx, &self.peers, now)
    }

    /// Whether this peer is leaving, but should go on until the others have its update, and can vote and sign statements without it (R30).
    pub fn is_handing_over(&self) -> bool {
        self.ctx.leaving && self.leaving.must_stay(&self.ctx, &self.peers, &self.pool.leavers())
    }

    /// Whether this peer is leaving, and waits for finished updates to arrive.
    pub(crate) fn awaits_updates(&self) -> bool {
        self.is_handing_over()
            && self
                .leaving
                .awaits_updates(&self.ctx, &self.peers, &self.pool.leavers())
    }

    /// The round of this peer's finished update, if it is leaving and that update will not count.
    pub(crate) fn lost_update(&self) -> Option<Round> {
        self.leaving.lost_update(&self.ctx, &self.peers, &self.pool.leavers())
    }

    /// Whether this peer is leaving, but should stay a moment for its own audits (R25), or for the auditors of its last round (R26).
    /// `is_audited`: an auditor is replaying a round, and will ask for its trace.
    pub(crate) fn awaits_audits(&self, now: Micros, is_audited: bool) -> bool {
        let own = self.contributions.commit_of(&self.ctx.me());
        let has_committed = own.is_some_and(|one| one.commit.tokens > 0);
        let expects_requests = has_committed || is_audited;
        self.audits.awaits_audits(&self.ctx, now, expects_requests)
    }

    /// The round that this leaving peer has finished, and must still open to the validators (R47). `is_fetched`: they are
    /// fetching an opening from it.
    pub(crate) fn unopened_round(&self, now: Micros, is_fetched: bool) -> Option<UnopenedRound> {
        departure::unopened_round(&self.ctx, (&self.peers, &self.contributions), now, is_fetched)
    }

    /// The round whose update this leaving peer withdraws from the validators if it stops now.
    pub(crate) fn withdrawn_round(&self) -> Option<Round> {
        departure::uncounted_round(&self.ctx, &self.contributions)
    }

    /// Whether this peer is leaving without a hand-over, although the members that stay need its signature (R30).
    pub(crate) fn deserts_signers(&self) -> bool {
        let (ctx, leavers) = (&self.ctx, self.pool.leavers());
        let stays = |id: &PeerId| ctx.is_member(id) && !leavers.contains(id);
        (leavers.contains(&ctx.me()) || (ctx.leaving && ctx.chain.members.has_left(&ctx.me())))
            && !ctx.is_finished()
            && ctx.chain.active().any(|id| stays(&id))
            && ctx.chain.statements.is_signer(&ctx.me())
            && !ctx.chain.statements.would_accept(stays)
    }

    /// Whether another process uses this peer's key. If so, this process signs nothing any more and should stop.
    pub fn is_key_in_use(&self) -> bool {
        self.peers.is_key_in_use()
    }

    /// The number of entries in all collections that grow with messages from other peers. The simulator checks that it
    /// stays bounded.
    pub fn load(&self) -> usize {
        self.peers.load()
            + self.contributions.load()
            + self.proposals.load()
            + self.pool.load()
            + self.amendments.load()
            + self.leaving.load()
            + self.audits.load()
            + self.speed_tests.load()
            + self.entry_test.load()
            + self.regrouping.load()
            + self.absence.load()
            + self.sync.load()
            + self.sums.load()
            + self.summing.load()
            + self.sum_reports.load()
    }
}
