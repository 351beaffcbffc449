//! The weights of friends, which follow their recent work (R5).

use super::Friends;
use crate::chain::membership::members::{Member, MemberStatus};
use crate::chain::membership::votes::NOMINAL_WEIGHT;
use crate::chain::membership::weights::{MAX_VOTERS, Weights, weigh};
use crate::chain::view::RunView;
use crate::types::*;

impl Friends {
    /// Returns the weights that these members have by their work alone.
    pub(in crate::chain) fn weigh_work(run: RunView<'_>, members: &[Member]) -> Weights {
        let round = run.last_training_round().next();
        weigh(run.config, members, round, run.members.has_probation())
    }

    /// Returns the weights of the next round. `by_work` are those of [`Self::weigh_work`].
    pub(in crate::chain) fn next_weights(
        &mut self,
        run: RunView<'_>,
        by_work: Vec<(PeerId, u64)>,
    ) -> Vec<(PeerId, u64)> {
        // After a pause, all votes would otherwise go to those who are first to deliver.
        let settling = run.config.membership.weight_delay + run.config.membership.weight_window;
        let is_recent = |resumed: &Round| run.agreed.round.0 < resumed.0.saturating_add(settling) && !run.is_idle();
        let just_resumed = run.charter.resumed_in().filter(is_recent);
        if let Some(resumed) = just_resumed {
            // A member that restarts meanwhile gets its weight back, unless a penalty has taken it.
            let is_unpunished = |id: &PeerId| run.members.get(id).is_none_or(|one| one.weightless_until <= resumed);
            self.resumed_weights.retain(|(id, _)| is_unpunished(id));
        }
        if let Some(frozen) = self.stalled_weights(run, Member::is_active) {
            frozen
        } else if just_resumed.is_some() {
            remaining_weights(run, &self.resumed_weights)
        } else if by_work.is_empty() {
            remaining_weights(run, run.votes.weights())
        } else {
            by_work
        }
    }

    /// The weights that the members for which `counts` holds would have if they were the active ones.
    pub(in crate::chain) fn weights_among(
        &self,
        run: RunView<'_>,
        counts: impl Fn(&Member) -> bool,
    ) -> Vec<(PeerId, u64)> {
        if let Some(frozen) = self.stalled_weights(run, &counts) {
            return frozen;
        }
        let members = run
            .members
            .iter()
            .filter(|member| !member.is_banned() && counts(member));
        let activated = |member: &Member| Member {
            status: MemberStatus::Active,
            ..member.clone()
        };
        let members: Vec<Member> = members.map(activated).collect();
        Self::weigh_work(run, &members).voters
    }

    /// The voters of the next record, sorted. In an idle run, they include the former voters.
    pub(in crate::chain) fn voters_with_leavers(&self, run: RunView<'_>) -> Vec<(PeerId, u64)> {
        if run.is_idle() {
            let barred = run.barred();
            let frozen = self.weights_among(run, |member| !barred.contains(&member.id));
            if !frozen.is_empty() {
                return frozen;
            }
        }
        run.votes.weights().to_vec()
    }
}

/// Returns the weights of a run with too little recent work: the `last` ones stay, except those of members that left.
fn remaining_weights(run: RunView<'_>, last: &[(PeerId, u64)]) -> Vec<(PeerId, u64)> {
    let members = run.members;
    let remaining: Vec<_> = last.iter().copied().filter(|(id, _)| members.is_active(id)).collect();
    if !remaining.is_empty() {
        return remaining;
    }
    // Keys cost nothing, so only the members with the best evidence of work get a vote.
    let evidence = |id: &PeerId| (!members.is_on_probation(id), members.trusted_tokens(id) > 0);
    let best = members.active().map(|id| evidence(&id)).max();
    let chosen = members.active().filter(|id| Some(evidence(id)) == best);
    chosen.take(MAX_VOTERS).map(|id| (id, NOMINAL_WEIGHT)).collect()
}
