//! How a validator votes again after it has lost its log (restart, R19).
//!
//! Such a validator knows neither what it has signed, nor on which record it was locked. So its voting is *suspended*. A run with
//! validators cannot regroup, so the validator *resumes* if the others have no quorum without it.
//!
//! It relies on *witnesses*: validators that have their logs, and are so many that every quorum contains one of them.
//!
//! - **Rounds.** A round begins only after a quorum has decided the one before. So this peer has signed nothing beyond the round
//!   after the witnesses' round. It votes as usual from then on, unless the list of validators changes first.
//! - **Views.** Likewise, it has signed nothing beyond the view after the witnesses' highest one. It offers the next view in its
//!   heartbeats, the others [skip to that view](common_view), and this peer resumes there.
//! - **Locks.** If its forgotten precommit has helped to decide a record, a witness is locked on that record. So this peer proposes
//!   nothing, and prevotes a record only after enough others have prevoted it in the offered view or later.
//!
//! **Limits.** A witness may lie about its lock, so a validator that resumes counts as one of the faults that the run survives. On
//! its owner's word, a validator resumes without enough witnesses, and none of the three arguments holds.

use std::collections::BTreeMap;

use super::peers::Peers;
use crate::protocol::context::Context;
use crate::types::*;

/// A validator listens for this long after its start, so that it hears the others, and gets their newest records.
const LISTENING: Micros = 5 * SECOND;
/// Heartbeats make nobody skip beyond this view, so that a liar cannot use up the views of a round.
const LAST_SKIPPED_VIEW: View = 1 << 10;

#[derive(Default)]
pub(in crate::protocol) struct LostLog {
    /// Whether the owner lets this peer resume without enough witnesses.
    pub has_owners_word: bool,
    /// The time at which this validator started without its log. `None` while it votes as usual.
    since: Option<Micros>,
    /// The last round in which it may have signed something. `None` until the witnesses have shown that.
    last_round: Option<Round>,
    attempt: Attempt,
}

/// The attempt to vote in the round in progress.
#[derive(Default)]
struct Attempt {
    /// The first view in which this peer cannot have signed anything.
    first_view: Option<View>,
    is_resumed: bool,
    /// Whether this peer has resumed on its owner's word.
    lacks_witnesses: bool,
    /// The latest prevote for a record of each other validator, from `first_view` on.
    prevotes: BTreeMap<PeerId, (View, Hash)>,
}

impl LostLog {
    /// Notes that this peer starts without its log.
    pub fn begin(&mut self, ctx: &Context) {
        self.since = ctx.chain.is_validator(&ctx.me()).then_some(ctx.now);
    }

    /// Takes note of a decided record. Returns whether this peer may have signed something in the next round too.
    pub fn on_decided(&mut self, round: Round, is_validator: bool, has_new_list: bool) -> bool {
        self.attempt = Attempt::default();
        if !is_validator || self.last_round.is_some_and(|last| last <= round) {
            self.since = None;
        }
        if has_new_list {
            // The new validators may have gone on without the witnesses.
            self.last_round = None;
        }
        self.since.is_some()
    }

    pub fn voting(&self) -> Voting {
        match self.since {
            None => Voting::Usual,
            Some(_) if self.attempt.is_resumed => Voting::Resumed,
            Some(_) => Voting::Suspended,
        }
    }

    /// The view that this suspended peer offers to the others, or 0.
    pub fn offered_view(&self, ctx: &Context, peers: &Peers) -> View {
        self.attempt.first_view.filter(|_| is_needed(ctx, peers)).unwrap_or(0)
    }

    /// Follows the others' heartbeats. Returns the view in which this peer resumes now, if it does.
    pub fn tick(&mut self, ctx: &Context, peers: &Peers) -> Option<View> {
        if ctx.now < self.since? + LISTENING || self.attempt.is_resumed {
            return None;
        }
        let round = ctx.height().1;
        let (mut witnesses, mut views) = (0, Vec::new());
        for (slot, duty) in others(ctx, peers) {
            witnesses += u64::from(duty.voting == Voting::Usual && slot.round <= round);
            if slot == ctx.slot() {
                views.push((duty.voting, duty.view));
            }
        }
        let is_trusted = self.has_owners_word && ctx.voters.quorum(1 + views.len() as u64);
        if meet_every_quorum(ctx, witnesses) || is_trusted {
            self.last_round.get_or_insert(round.next());
        }

        let are_witnesses_from = |first: View| {
            let there = |(voting, view): &&(Voting, View)| *voting == Voting::Usual && *view >= first;
            meet_every_quorum(ctx, views.iter().filter(there).count() as u64)
        };
        let lacks_witnesses = !are_witnesses_from(0);
        if !is_needed(ctx, peers) || ctx.model.is_none() || (lacks_witnesses && !is_trusted) {
            return None;
        }
        let voting = views.iter().filter(|(voting, _)| *voting != Voting::Suspended);
        let highest = voting.map(|(_, view)| *view).max().unwrap_or(0);
        let first_view = *self.attempt.first_view.get_or_insert(highest.saturating_add(2));
        // The witnesses enter that view first, so that they would show it after another loss of the log.
        if first_view > LAST_SKIPPED_VIEW || !(lacks_witnesses || are_witnesses_from(first_view)) {
            return None;
        }
        self.attempt.is_resumed = true;
        self.attempt.lacks_witnesses = lacks_witnesses;
        Some(first_view)
    }

    pub fn on_vote(&mut self, ctx: &Context, voter: PeerId, vote: &Vote) {
        let counts = vote.kind == VoteKind::Prevote
            && (vote.slot.branch, vote.slot.round) == ctx.height()
            && self.attempt.first_view.is_some_and(|first| vote.slot.view >= first)
            && voter != ctx.me()
            && ctx.voters.weight_of(&voter) > 0;
        if let Some(record) = vote.record.filter(|_| counts) {
            let prevote = (vote.slot.view, record);
            let latest = self.attempt.prevotes.entry(voter).or_insert(prevote);
            *latest = prevote.max(*latest);
        }
    }

    /// Whether this peer may propose and prevote records that no other validator has prevoted.
    pub fn may_lead(&self) -> bool {
        self.since.is_none() || self.attempt.lacks_witnesses
    }

    /// Whether a prevote for this record contradicts no decision in which this peer may have taken part.
    pub fn allows(&self, ctx: &Context, record: &Hash) -> bool {
        let prevotes = self.attempt.prevotes.values().filter(|(_, of)| of == record);
        self.may_lead() || meet_every_quorum(ctx, prevotes.count() as u64)
    }
}

/// The reports of the other validators that are alive, each with the slot that it is about.
fn others<'a>(ctx: &'a Context, peers: &'a Peers) -> impl Iterator<Item = (Slot, Duty)> {
    let alive = ctx.voters.iter().map(|(id, _)| id);
    let alive = alive.filter(|id| *id != ctx.me() && peers.is_alive(ctx, ctx.now, id));
    alive.filter_map(|id| peers.heartbeat(&id).and_then(|one| Some((one.slot, one.duty?))))
}

/// Whether every quorum contains one of so many validators.
fn meet_every_quorum(ctx: &Context, validators: u64) -> bool {
    !ctx.voters.quorum(ctx.voters.total() - validators)
}

/// Whether the other validators that vote are no quorum.
fn is_needed(ctx: &Context, peers: &Peers) -> bool {
    let voting = ctx
        .voters
        .iter()
        .filter(|(id, _)| *id != ctx.me() && peers.is_here(ctx, id));
    !ctx.voters.quorum(voting.count() as u64)
}

/// Returns the lowest view in which a quorum of the living validators can vote, if this peer is in the view `own`. Nobody returns
/// to an earlier view, so the round cannot be decided before that one. A liar cannot raise it while an honest quorum is heard.
pub(in crate::protocol) fn common_view(ctx: &Context, peers: &Peers, own: View) -> Option<View> {
    let view = |(slot, duty): (Slot, Duty)| {
        let view = if slot == ctx.slot() { duty.view } else { 0 };
        (duty.voting != Voting::Suspended || view > 0).then_some(view)
    };
    let mut views: Vec<View> = others(ctx, peers).filter_map(view).chain([own]).collect();
    views.sort_unstable();
    let view = views.get(ctx.chain.validators()?.quorum() - 1)?;
    Some(*view).filter(|view| *view <= LAST_SKIPPED_VIEW)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn witnesses_say_nothing_about_the_rounds_of_another_list() {
        let witnessed_in_round_7 = || LostLog {
            since: Some(0),
            last_round: Some(Round(8)),
            ..LostLog::default()
        };
        for (changes_in, stays_suspended) in [(6, false), (7, true), (8, false)] {
            let mut log = witnessed_in_round_7();
            assert!(log.on_decided(Round(7), true, changes_in == 7));
            assert_eq!(log.on_decided(Round(8), true, changes_in == 8), stays_suspended);
        }
    }
}
