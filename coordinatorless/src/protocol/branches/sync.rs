//! Catching up with certified records: asking other peers for them, and finding the place where they continue this
//! peer's chain.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::absence::Absence;
use super::other_branches::{OtherBranches, Question};
use crate::chain::ChainState;
use crate::chain::branches::{CERTIFIED, branch_start, check_certificate};
use crate::protocol::context::{Context, Outbox};
use crate::protocol::event::Effect;
use crate::protocol::round::peers::Peers;
use crate::types::*;

/// The shortest time between two requests for records to the same peer.
const REQUEST_PAUSE: Micros = SECOND / 2;
/// The further pause after records of a branch that this peer avoids. It may do so for days, and each answer can be large.
const AVOIDED_PAUSE: Micros = 60 * SECOND;
/// The most peers that each map of [`ChainSync`] holds. Strangers (peers that are not members) can fill a map, so a
/// full map is emptied.
const MAX_REMEMBERED: usize = 256;

/// Requests for the records of other peers.
#[derive(Default)]
pub(in crate::protocol) struct ChainSync {
    /// The time of the last request to each peer.
    asked: BTreeMap<PeerId, Micros>,
    /// For each peer on another branch, the progress of the search for the last record that this peer shares with it.
    searches: BTreeMap<PeerId, Search>,
    pub others: OtherBranches,
}

/// A search for the last record that this peer and another one share.
#[derive(Clone, Copy)]
enum Search {
    /// No common record was found yet. The next request begins this many rounds before the round in progress.
    Back(u64),
    /// Both peers have the same records up to this round. The next request begins with the round after it.
    After(Round),
}

/// The place of another peer's records in this peer's chain.
pub(in crate::protocol) enum Located {
    /// The records continue this state of this peer's chain. Those that this peer already has are left out.
    Here(Arc<ChainState>, Vec<Arc<CertifiedRecord>>),
    /// The records continue a record that is no longer in this peer's memory. The store may contain it.
    Older(Vec<Arc<CertifiedRecord>>),
    /// The chains part earlier: the first of the records does not follow any record of this peer.
    Earlier,
    /// This peer already has all of the records. The last of them is the record of this round.
    Known(Round),
}

/// This peer's decision about a record that continues its chain.
pub(in crate::protocol) enum NextRecord {
    /// This peer applies the record to this state.
    Follows(Box<ChainState>),
    /// The record begins a branch that this peer does not follow now.
    Declined,
    /// The record begins a branch on which this peer [expects to lose its work](Absence::expects_loss).
    Avoided,
}

impl ChainSync {
    /// Asks `peer` for records if its message shows that it is on another branch or in a later round. `slot` is the
    /// message's slot.
    pub fn request_records(&mut self, ctx: &Context, peer: PeerId, slot: Slot, out: &mut Outbox) {
        let (branch, round) = ctx.height();
        if slot.branch != branch {
            self.read_other_branch(ctx, peer, slot.round.previous(), out);
        } else if slot.round > round {
            self.ask(ctx, peer, round, out);
        }
    }

    /// Asks a peer for records if its heartbeat shows that it has newer records than this peer, or different ones.
    pub fn compare_tips(&mut self, ctx: &Context, peer: PeerId, heartbeat: &Heartbeat, out: &mut Outbox) {
        let mine = &ctx.chain.agreed;
        let is_same_branch = heartbeat.slot.branch == mine.branch;
        if is_same_branch && heartbeat.tip_round > mine.round {
            self.ask(ctx, peer, mine.round.next(), out);
        } else if heartbeat.tip != mine.record && (!is_same_branch || heartbeat.tip_round == mine.round) {
            self.read_other_branch(ctx, peer, heartbeat.tip_round, out);
        }
    }

    fn may_ask(&mut self, now: Micros, peer: PeerId) -> bool {
        if self.asked.len() > MAX_REMEMBERED {
            self.asked.clear();
        }
        self.asked.get(&peer).is_none_or(|at| now >= at + REQUEST_PAUSE)
    }

    fn ask(&mut self, ctx: &Context, peer: PeerId, from: Round, out: &mut Outbox) {
        if self.may_ask(ctx.now, peer) && !ctx.chain.has_ended_for_good(&ctx.config) {
            self.asked.insert(peer, ctx.now);
            out.push(Effect::AskRecords { peer, from });
        }
    }

    /// Asks a peer on another branch for records. `tip` is the last round that the peer says it has.
    fn read_other_branch(&mut self, ctx: &Context, peer: PeerId, tip: Round, out: &mut Outbox) {
        if !self.may_ask(ctx.now, peer) {
            return;
        }
        match self.others.question(ctx, &peer, tip) {
            Question::From(round) => self.ask(ctx, peer, round, out),
            Question::Search => self.find_fork_point(ctx, peer, out),
            Question::Nothing => {}
        }
    }

    /// Asks a peer on another branch for records from further and further back, until one continues a record of this
    /// peer.
    fn find_fork_point(&mut self, ctx: &Context, peer: PeerId, out: &mut Outbox) {
        if !self.may_ask(ctx.now, peer) {
            return;
        }
        if self.searches.len() > MAX_REMEMBERED {
            self.searches.clear();
        }
        let search = self.searches.entry(peer).or_insert(Search::Back(0));
        let from = match search {
            Search::After(round) => round.next(),
            Search::Back(back) => {
                let from = ctx.chain.agreed.round.next().0.saturating_sub(*back).max(1);
                *back = back.saturating_mul(2).saturating_add(1);
                Round(from)
            }
        };
        self.ask(ctx, peer, from, out);
    }

    /// Whether this peer looks for the last record that it shares with `peer`.
    pub fn is_searching(&self, peer: &PeerId) -> bool {
        self.searches.contains_key(peer)
    }

    /// Called if another peer's records up to `round` are the same as this peer's. Asks for later ones, because the
    /// chains part later. Sends no request if the answer before reached this round already: otherwise a liar could keep
    /// this peer asking.
    pub fn on_same_records(&mut self, ctx: &Context, peer: PeerId, round: Round, out: &mut Outbox) {
        let before = self.searches.insert(peer, Search::After(round));
        if !matches!(before, Some(Search::After(last)) if last >= round) {
            self.continue_search(ctx, peer, out);
        }
    }

    /// Called if another peer's records do not follow any record of this peer. Asks for earlier ones.
    pub fn on_unknown_records(&mut self, ctx: &Context, peer: PeerId, out: &mut Outbox) {
        match self.searches.get(&peer) {
            // The search has gone back to round 1 without a result, so it ends. The peer's next heartbeat starts a new
            // one.
            Some(Search::Back(back)) if *back > ctx.chain.agreed.round.0.saturating_mul(2) => self.on_synced(&peer),
            // This peer has changed its branch since it found common records, so the search ends.
            Some(Search::After(_)) => self.on_synced(&peer),
            _ => self.continue_search(ctx, peer, out),
        }
    }

    /// The size of the collections that grow with messages from other peers. The simulator checks that it stays
    /// bounded.
    pub fn load(&self) -> usize {
        self.asked.len() + self.searches.len() + self.others.load()
    }

    /// Sends the next request without a pause, because the last one was answered.
    fn continue_search(&mut self, ctx: &Context, peer: PeerId, out: &mut Outbox) {
        self.asked.remove(&peer);
        self.find_fork_point(ctx, peer, out);
    }

    /// Called if this peer avoids the branch of `peer`.
    pub fn on_avoided(&mut self, ctx: &Context, peer: PeerId) {
        self.asked.insert(peer, ctx.now + AVOIDED_PAUSE);
        self.on_synced(&peer);
    }

    /// Ends the search for the last record that this peer shares with `peer`. The next search begins at this peer's
    /// last record again.
    pub fn on_synced(&mut self, peer: &PeerId) {
        self.searches.remove(peer);
    }
}

/// Finds the record of this peer's chain that another peer's records follow. Leaves out those that this peer already
/// has.
pub(in crate::protocol) fn locate(ctx: &Context, records: Vec<Arc<CertifiedRecord>>) -> Located {
    let is_known = |decided: &Arc<CertifiedRecord>| {
        let mine = ctx.history.get(&decided.record.slot.round);
        mine.is_some_and(|(_, mine)| mine.record == decided.record)
    };
    let last = records.last().map_or(Round(0), |decided| decided.record.slot.round);
    let new: Vec<Arc<CertifiedRecord>> = records.into_iter().skip_while(is_known).collect();
    let Some(first) = new.first() else {
        return Located::Known(last);
    };
    let parent = first.record.slot.round.previous();
    match state_after(ctx, parent) {
        // The parent of a first record may be its own roster.
        Some(base) if base.agreed.record == first.record.parent || base.view(&ctx.config).gatherer().is_some() => {
            Located::Here(base, new)
        }
        None if parent < ctx.chain.agreed.round => Located::Older(new),
        _ => Located::Earlier,
    }
}

/// Returns the state after a round, or `None` if it is no longer in memory. If a branch begins after this round,
/// returns the state before the regroup (members continue on a new branch without a quorum, R20).
fn state_after(ctx: &Context, round: Round) -> Option<Arc<ChainState>> {
    let state = match ctx.history.get(&round.next()) {
        _ if round == ctx.chain.agreed.round => &ctx.chain,
        Some((before, _)) => before,
        None => return None,
    };
    Some(state.fork.clone().unwrap_or_else(|| state.clone()))
}

/// Decides whether this peer follows a record that continues its chain, and if so, checks its certificate.
pub(in crate::protocol) fn check_next(
    ctx: &Context,
    peers: &Peers,
    absence: &Absence,
    base: &ChainState,
    decided: &CertifiedRecord,
) -> Result<NextRecord, String> {
    let mine = ctx.chain.agreed.branch;
    // The proof of a regroup is not a part of the record, so others can leave it out. This peer must store it with the
    // first record of its branch.
    let continues = decided.regroup.is_empty() && decided.record.slot.branch == mine && ctx.chain.fork.is_none();
    let (state, share) = match continues && base.view(&ctx.config).gatherer().is_none() {
        true => ((*ctx.chain).clone(), CERTIFIED),
        false => branch_start(base, &ctx.config, decided, ctx.scheme)?,
    };
    // The first record of a branch always comes with the proof of its regroup, even if this peer is already on that
    // branch.
    if share < CERTIFIED && state.agreed.branch != mine {
        if absence.expects_loss(ctx, peers, &Vec::from_iter(state.active())) {
            return Ok(NextRecord::Avoided);
        }
        if !may_switch_to(ctx, peers, share) && !absence.has_caused(ctx, peers, &state) {
            return Ok(NextRecord::Declined);
        }
    }
    check_certificate(&state, decided, ctx.scheme)?;
    Ok(NextRecord::Follows(Box::new(state)))
}

/// Whether this peer may change to a branch that began with a regroup. `share` is the share of the voting weight that
/// the branch's members had at the fork, in thousandths. There are four conditions. This peer hears no quorum on its
/// own branch. It has listened for half the time after which it would regroup itself: a peer that has just started
/// hears nobody yet, and liars could claim at once that only they are left. The others that it hears have no more weight
/// than the branch, or one liar could lead them all away. And a peer with weight never follows members that have none.
fn may_switch_to(ctx: &Context, peers: &Peers, share: u64) -> bool {
    let time = &ctx.settings.timing;
    let overdue = micros(time.collect_secs + time.fetch_secs + ctx.config.membership.regroup_secs);
    if ctx.now < ctx.deadline.overdue_from() + overdue / 2 {
        return false;
    }
    let (me, branch) = (ctx.me(), ctx.chain.agreed.branch);
    let is_here = |id: &PeerId| {
        let heartbeat = peers.heartbeat(id);
        let same_branch = heartbeat.is_some_and(|heartbeat| heartbeat.slot.branch == branch);
        *id == me || (same_branch && peers.is_alive(ctx, ctx.now, id))
    };
    let here = ctx.voters.iter().filter(|(id, _)| is_here(id));
    let weight: u64 = here.map(|(_, weight)| weight).sum();
    if ctx.voters.quorum(weight) {
        return false;
    }
    let at_fork = ctx.chain.fork.as_ref().unwrap_or(&ctx.chain).voters();
    let others = at_fork.iter().filter(|(id, _)| *id != me && is_here(id));
    let others: u64 = others.map(|(_, weight)| weight).sum();
    let others = u128::from(others) * 1000 / u128::from(at_fork.total().max(1));
    u128::from(share) >= others && (share > 0 || at_fork.weight_of(&me) == 0)
}
