//! The limits of a record, which keep it within [`MAX_RECORD`].
//!
//! | part | bound |
//! |---|---|
//! | commits | [`COMMIT_BYTES`]: a run admits only as many members as fit ([`max_members`]) |
//! | sums (R35) | their number and length; such a round's commits have one shard, which leaves the room |
//! | requeued and dropped batches | [`MAX_RANGES`]: a round assigns no more ranges |
//! | changes, evidence, speed tests | their numbers |
//! | verdicts | their number, and the room that is left; the others wait for the next record |
//! | a recovered record (R20) | [`RECOVERY_BYTES`], which every other record leaves free |
//!
//! So all valid commits of a round fit, and a proposer never has a reason to omit one (no censorship, R12).
//!
//! A record has 1 MiB. With 1,000 members, the verdicts on a tenth of the work fall behind if rounds have more than
//! about 200 steps.

use super::membership::members::{MAX_MEMBERS, Members};
use crate::evm::EvmSignature;
use crate::types::admission::SignedApplication;
use crate::types::*;
use crate::wire::{Canonical, MAX_RECORD};

/// Number of changes of membership that every record has room for.
pub const MAX_CHANGES: usize = 8;
/// Number of changes of membership that a record of a large run has room for.
pub(crate) const MOST_CHANGES: usize = 64;
/// Maximum number of verdicts in a record of a small run. If a member does not answer, all voters in the dispute report at the same
/// time, and the verdicts of a third of them must fit into a few records.
pub const MAX_VERDICTS: usize = 64;
/// Maximum number of verdicts with a replay proof in a record of a small run. They are larger than others, because each
/// contains two traces.
pub const MAX_REPLAYED: usize = 16;
/// Bytes of a record for commits.
const COMMIT_BYTES: usize = 768 << 10;
/// Maximum number of ranges of batches that a round assigns. They take 51 KiB of a record if none is delivered.
const MAX_RANGES: usize = 3072;
/// Bytes that a record leaves free for the polka (12 KiB) and the fixed fields of a record that recovers it.
const RECOVERY_BYTES: usize = 16 << 10;
/// Bytes that a proposal adds to its record, at most.
const PROPOSAL_BYTES: usize = 128;
/// Every codec fills all shards but the last to at least this length, in its longest contribution.
const FULL_SHARD: u64 = 3 << 20;
/// Maximum number of shards in a commit of any run.
const MAX_SHARDS: usize = 4096;

/// Returns the number of joins, leaves and evictions that the next record may have. They may double the number of members.
/// Members that missed their last round count against that, so keys that join and do nothing soon come in as slowly
/// as in a small run.
pub(super) fn max_changes(members: &Members, max_commits: usize) -> usize {
    let all = members.active().count();
    let absent = members.iter().filter(|one| one.is_active() && one.missed_rounds > 0);
    // A full run keeps room for two changes, so that members can leave and be evicted.
    let places = max_commits.saturating_sub(all).max(2);
    all.saturating_sub(2 * absent.count())
        .clamp(MAX_CHANGES, MOST_CHANGES)
        .min(places)
}

/// Returns the number of members at which a run is full, if its contributions have at most so many bytes. One commit is
/// spare, because the last record before the run is full may admit two members.
pub fn max_members(contribution_bytes: u64) -> usize {
    (max_commits(contribution_bytes) - 1).min(MAX_MEMBERS)
}

pub(super) fn max_shards(contribution_bytes: u64) -> usize {
    (contribution_bytes.div_ceil(FULL_SHARD) + 1).min(MAX_SHARDS as u64) as usize
}

/// Returns the number of longest commits that fit into a record; at least 5.
pub(super) fn max_commits(contribution_bytes: u64) -> usize {
    let fixed = size_of::<rkyv::Archived<Contribution>>() + size_of::<rkyv::Archived<EvmSignature>>();
    COMMIT_BYTES / (fixed + max_shards(contribution_bytes) * size_of::<Hash>())
}

/// Lowers the last quotas, if all together would cover more than [`MAX_RANGES`] ranges of batches. Members that deliver a
/// small part of their quotas cut `retry_queue` into ever more ranges. Each member keeps at least one.
pub(super) fn limit_ranges(quotas: &mut [(PeerId, u64)], retry_queue: &[DataRange]) {
    let mut spare = MAX_RANGES.saturating_sub(quotas.len());
    let (mut lengths, mut rest) = (retry_queue.iter().map(|range| range.len), 0);
    for (_, quota) in quotas {
        let mut given = 0;
        while given < *quota && (given == 0 || spare > 0) {
            spare -= usize::from(given > 0);
            if rest == 0 {
                // The stream follows the queue, and has no end.
                rest = lengths.next().unwrap_or(u64::MAX);
            }
            let taken = rest.min(*quota - given);
            (given, rest) = (given + taken, rest - taken);
        }
        *quota = given;
    }
}

/// The number of bytes that a record could still take; `None` if it is too long.
pub(super) fn room(record: &Record) -> Option<usize> {
    let reserved = match record.recovered {
        Some(_) => PROPOSAL_BYTES,
        None => RECOVERY_BYTES,
    };
    (MAX_RECORD - reserved).checked_sub(record.to_canonical().len())
}

/// Whether a verdict is the match of an ordinary audit. Such verdicts wait if accusations and votes in disputes need the
/// room.
pub(crate) fn is_routine(signed: &SignedVerdict) -> bool {
    signed.verdict.draw == 0 && signed.verdict.finding == Finding::Match
}

/// Leaves out what can wait for a later record, until this one is short enough. Ordinary matches go first, the newest of
/// them before the older.
pub(super) fn shorten(record: &mut Record) {
    if room(record).is_some() {
        return;
    }
    let verdicts = std::mem::take(&mut record.verdicts);
    while room(record).is_none() && halve_applications(record) {}
    if room(record).is_none() {
        record.changes.retain(Change::counts_sums);
        (record.evidence, record.speeds) = Default::default();
    }
    let mut left = room(record).unwrap_or(0);
    let mut places: Vec<usize> = (0..verdicts.len()).collect();
    places.sort_by_key(|at| is_routine(&verdicts[*at]));
    places.retain(|at| {
        let rest = left.checked_sub(verdicts[*at].to_canonical().len());
        rest.inspect(|rest| left = *rest).is_some()
    });
    places.sort_unstable();
    record.verdicts = places.into_iter().map(|at| verdicts[at].clone()).collect();
}

/// Keeps the half of a record's applications with the most work. Returns `false` if there are none.
pub(super) fn halve_applications(record: &mut Record) -> bool {
    record.changes.iter_mut().any(|change| match change {
        Change::Applications(all) if !all.is_empty() => {
            all.sort_by_key(SignedApplication::rank);
            all.truncate(all.len() / 2);
            all.sort_by_key(|one| one.applicant);
            true
        }
        _ => false,
    })
}

/// Returns the bytes with which the first record of a branch carries the record `old` (R20). They leave out the lists
/// that both records have in common.
pub(crate) fn to_recovered(old: &Record) -> Vec<u8> {
    let mut old = old.clone();
    (old.contributions, old.requeued, old.dropped) = Default::default();
    old.to_canonical()
}

/// Reads the bytes of [`to_recovered`] that `record` carries.
pub(super) fn from_recovered(bytes: &[u8], record: &Record) -> Option<Record> {
    let mut old = Record::from_canonical(bytes).ok()?;
    old.contributions.clone_from(&record.contributions);
    (old.requeued, old.dropped) = (record.requeued.clone(), record.dropped.clone());
    (to_recovered(&old) == bytes).then_some(old)
}
