//! Finds the batches of every member in the next round (R7, R34), from the limits that several owners set.

use super::authority::Authority;
use super::by_id::number_of;
use super::membership::assignment::{Assignment, share_batches};
use super::membership::members::Member;
use super::membership::scale::next_quota;
use super::open::Strangers;
use super::view::RunView;
use crate::types::PeerId;

pub(super) fn assignment(run: RunView<'_>, strangers: &Strangers, authority: &Authority) -> Assignment {
    let mut quotas = match authority {
        _ if run.is_idle() => run.members.active().map(|id| (id, 0)).collect(),
        Authority::Friends(_) => shared_quotas(run, run.members.all()),
        Authority::Validators(validators) => {
            // Strangers add their batches to those that the trusted members share (R38).
            let is_trusted = |one: &&Member| one.is_active() && !run.members.is_stranger(&one.id);
            let trusted: Vec<Member> = run.members.iter().filter(is_trusted).cloned().collect();
            let mut quotas = [shared_quotas(run, &trusted), strangers.quotas(run)].concat();
            validators.limit_quotas(run, &mut quotas);
            quotas
        }
    };
    // Only a run that a library has given more founders can exceed this number.
    quotas.truncate(run.max_commits());
    run.batches.assign(quotas)
}

/// Shares the batches of the next round among `members` (R7), in the order of assignment.
///
/// Members on probation get a quarter of all batches, so they add at most a third to those of the others. Invented work
/// thus cannot outgrow real work, however large `member_batches` is. Every other member gets at least the batches that
/// it adds: its relative speed cannot recover from missed rounds while all members finish their quotas.
fn shared_quotas(run: RunView<'_>, members: &[Member]) -> Vec<(PeerId, u64)> {
    let settings = run.settings();
    let (mut sizes, most) = (settings.membership.clone(), settings.scale.member_batches);
    let added = added_batches(run, members, most.min(sizes.max_quota));
    let trusted: u64 = added.iter().map(|(_, batches)| batches).sum();
    let working = members.iter().filter_map(|one| one.lately(run.agreed.round));
    let on_probation = (working.count() - added.len()) as u64;
    let all = trusted + (on_probation * most).min(trusted / 3);
    sizes.round_batches = sizes.round_batches.max(all);
    let mut quotas = share_batches(&sizes, members, run.next_round(), run.members.has_probation());
    for (id, quota) in &mut quotas {
        *quota = number_of(&added, id).max(*quota);
    }
    quotas
}

/// Returns the batches that each working one of `members` adds to the next round, sorted by id: a quarter more than it has lately
/// delivered, up to `most`. Members on probation are left out.
fn added_batches(run: RunView<'_>, members: &[Member], most: u64) -> Vec<(PeerId, u64)> {
    let batch = run.batch_tokens();
    let added = |one: &Member| Some((one.id, most.min(next_quota(one.lately(run.agreed.round)? / batch))));
    let trusted = members.iter().filter(|one| !run.members.is_on_probation(&one.id));
    trusted.filter_map(added).collect()
}
