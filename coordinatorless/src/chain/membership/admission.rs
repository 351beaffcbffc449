//! The rules for requests to join and to leave, and for evictions (R15, R18), as far as they follow from the members.

use super::members::{Member, MemberStatus};
use crate::chain::money::ledger::Account;
use crate::chain::view::RunView;
use crate::chain::violation::{RuleViolation, require};
use crate::config::is_payout_address;
use crate::types::*;

/// A request to join or to leave is valid for this many rounds after the round that it names.
pub const JOIN_ROUNDS: u64 = 16;

/// Whether a request names this branch, and a round that is neither ahead nor too old.
fn is_fresh(run: RunView<'_>, request: Slot) -> bool {
    let next = run.agreed.next_slot();
    (request.run, request.branch) == (next.run, next.branch)
        && request.round <= next.round
        && request.round.0.saturating_add(JOIN_ROUNDS) >= next.round.0
}

/// Whether an active member asks to join again, to change its payout address and nothing else.
pub(crate) fn is_renewal(run: RunView<'_>, join: &Join, id: &PeerId) -> bool {
    let changes = |old: &Account| old.signer == join.signer && old.address != join.payout_address;
    run.members.is_active(id) && run.ledger.get(id).is_some_and(changes)
}

/// Checks a key's request to join in the points that concern applications too.
pub(in crate::chain) fn check_joiner(run: RunView<'_>, join: &Join, id: &PeerId) -> Result<(), &'static str> {
    // The first settings of a successor bar the keys that its predecessor has removed.
    if run.settings().steering.barred.contains(id) {
        return Err("the members have removed it from the run");
    }
    // A member that joins again may still have weight from earlier work. If it could change its VRF key
    // now, it could choose whom it audits (R24).
    if run.members.get(id).is_some_and(|member| member.vrf_key != join.vrf_key) {
        return Err("announces another VRF key than before");
    }
    match is_payout_address(&join.payout_address) {
        true => Ok(()),
        false => Err("payout address is not up to 64 printable ASCII characters"),
    }
}

/// Checks a request to join, apart from its signature, its pass and the entry test.
pub(in crate::chain) fn check_join(run: RunView<'_>, join: &Join, id: &PeerId) -> Result<(), &'static str> {
    let (member, renews) = (run.members.get(id), is_renewal(run, join, id));
    if member.is_some_and(|member| member.status != MemberStatus::Inactive) && !renews {
        return Err("already a member, or banned");
    }
    // Anybody could otherwise undo a sign-off, or a change of address, with the member's earlier request.
    if member.is_some_and(|member| join.slot.round < member.joined) {
        return Err("the member has joined since it signed this request");
    }
    check_joiner(run, join, id)?;
    if run.is_full() && !renews {
        return Err("the run is full");
    }
    is_fresh(run, join.slot)
        .then_some(())
        .ok_or("for another run or branch, or too old")
}

/// Checks a request to leave, apart from its signature.
pub(in crate::chain) fn check_leave(run: RunView<'_>, leave: &Leave, id: &PeerId) -> Result<(), &'static str> {
    let member = run.members.get(id).filter(|member| member.is_active());
    let joined = member.ok_or("not an active member")?.joined;
    if run.is_validator(id) {
        return Err("only an amendment removes a validator");
    }
    let is_valid = leave.slot.round >= joined && is_fresh(run, leave.slot);
    is_valid.then_some(()).ok_or("for another run or branch, or too old")
}

/// Checks an eviction. Does not check whether the member was silent, since each voter judges that by what it heard itself.
pub(in crate::chain) fn check_eviction(run: RunView<'_>, id: &PeerId) -> Result<(), &'static str> {
    let rounds = run.config.membership.evict_after_rounds;
    let is_absent = |member: &Member| member.is_active() && u64::from(member.missed_rounds) >= rounds;
    let is_valid = run.members.get(id).is_some_and(is_absent) && !run.is_validator(id);
    is_valid
        .then_some(())
        .ok_or("it contributed recently, is a validator, or is no member")
}

/// Checks that a record evicts at most a fifth of the weight, or only one member. The exception is for small
/// runs, in which each member has more than a fifth.
pub(in crate::chain) fn check_evicted_weight(run: RunView<'_>, changes: &[Change]) -> Result<(), RuleViolation> {
    let voters = run.voters();
    let evicted = changes.iter().filter_map(|change| match change {
        Change::Evict(id) => Some(voters.weight_of(id)),
        _ => None,
    });
    let (count, weight) = evicted.fold((0u32, 0u64), |(n, sum), weight| (n + 1, sum.saturating_add(weight)));
    require(
        count <= 1 || weight.saturating_mul(5) <= voters.total(),
        "more than a fifth of the weight would be evicted at once",
    )
}
