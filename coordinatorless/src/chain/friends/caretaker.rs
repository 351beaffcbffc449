//! Caretakers: a serving peer keeps the votes while no worker is online, so that friends can take turns (R30).
//!
//! The last worker that signs off would otherwise keep its votes, and the next one would wait for it. The chain does not know which
//! members serve, so the record of that leave names one. It gets a *nominal* vote of weight 1, and the statements by a hand-over.
//! The first member whose work gives weight replaces it.
//!
//! A caretaker has done no work, and can take the run. So only a run among friends has one: its members trust each other anyway.

use crate::chain::view::RunView;
use crate::chain::violation::{RuleViolation, require};
use crate::types::*;

/// If a record would remove all members that have worked, returns the one that stays: the member with the most weight
/// among those that asked to leave. Otherwise the run would have no members, or belong to keys that cost nothing.
pub(in crate::chain) fn last_member(run: RunView<'_>, changes: &[&Change]) -> Option<PeerId> {
    let (members, changes) = (run.members, || changes.iter().copied());
    let has_worked = |id: &PeerId| run.votes.is_established(members, id) || members.trusted_tokens(id) > 0;
    let anybody_has_worked = members.active().any(|id| has_worked(&id));
    let can_continue = |id: &PeerId| members.is_active(id) && (has_worked(id) || !anybody_has_worked);
    let is_removed =
        |id: PeerId| changes().any(|change| change.member() == Some(id) && !matches!(change, Change::Join(..)));
    if !members.active().filter(can_continue).all(is_removed) {
        return None;
    }
    let voters = run.voters();
    let leaves = changes().filter(|one| matches!(one, Change::Leave(..)));
    let leaving = leaves.filter_map(Change::member).filter(can_continue);
    leaving.max_by_key(|id| voters.weight_of(id))
}

/// Whether the next record may name a caretaker, if it has these changes of `membership`.
pub(crate) fn is_needed(run: RunView<'_>, membership: &[&Change]) -> bool {
    !run.has_validators && !run.is_idle() && last_member(run, membership).is_some()
}

pub(in crate::chain) fn check(run: RunView<'_>, id: &PeerId, membership: &[&Change]) -> Result<(), RuleViolation> {
    let stays = run.members.is_active(id) && membership.iter().all(|change| change.member() != Some(*id));
    require(
        stays && is_needed(run, membership),
        "it names a caretaker that is no member, or that the run does not need",
    )
}
