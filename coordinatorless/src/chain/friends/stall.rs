//! Freezes the voting weights while members with more than half of them deliver nothing (R5).
//!
//! If the model diverges or text is withheld, the few members that still deliver would otherwise get all votes, and could
//! refuse the repair. The weights freeze just before the first missed round would count, and thaw when the last one has left
//! the window. Departures, bans and double votes still remove weight.

use super::{Friends, Stall};
use crate::chain::membership::members::Member;
use crate::chain::view::RunView;
use crate::types::*;

/// The fewest missed rounds that make a stall. A hand-over cuts two rounds short.
const MIN_MISSED: u64 = 3;

/// Whether voters with more than half of the weight have delivered nothing for some rounds.
pub(crate) fn is_stalled(run: RunView<'_>) -> bool {
    let rounds = run.config.membership.weight_delay.max(MIN_MISSED);
    let (mut all, mut missing) = (0, 0);
    for (id, weight) in run.votes.weights() {
        if let Some(member) = run.members.get(id).filter(|one| one.is_active()) {
            all += weight;
            missing += weight * u64::from(u64::from(member.missed_rounds) >= rounds);
        }
    }
    // A caretaker never delivers, and must pass its vote on.
    2 * missing > all && !run.is_idle() && !run.has_nominal_votes() && !run.has_validators
}

impl Friends {
    /// Begins, prolongs or ends the freeze. The run must still have the weights that decided its record.
    pub(in crate::chain) fn follow_stall(&mut self, run: RunView<'_>) {
        let now = run.agreed.round;
        if is_stalled(run) {
            let until = Round(
                now.0
                    .saturating_add(run.config.membership.weight_delay + run.weight_window()),
            );
            let stall = self.stall.get_or_insert_with(|| Stall {
                since: now,
                until,
                weights: run.votes.weights().to_vec(),
            });
            stall.until = until;
        } else {
            self.stall.take_if(|stall| stall.until <= now && !run.is_idle());
        }
    }

    /// Returns the frozen weights of the members for which `counts` holds; `None` if there are none.
    pub(super) fn stalled_weights(
        &self,
        run: RunView<'_>,
        counts: impl Fn(&Member) -> bool,
    ) -> Option<Vec<(PeerId, u64)>> {
        let Stall { since, mut weights, .. } = self.stall.clone()?;
        let keeps = |one: &Member| !one.is_banned() && one.weightless_until < since && counts(one);
        weights.retain(|(id, _)| run.members.get(id).is_some_and(keeps));
        (!weights.is_empty()).then_some(weights)
    }

    /// Whether a voter's weight is frozen. The chain remembers such a voter while it is away, though it has no recent work.
    pub(in crate::chain) fn has_frozen_weight(&self, id: &PeerId) -> bool {
        let mut frozen = self.stall.iter().flat_map(|stall| &stall.weights);
        frozen.any(|(other, _)| other == id)
    }
}
