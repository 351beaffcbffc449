//! The limits that a provider and its clients both apply.

use crate::types::{Micros, SECOND};

/// The most shards that a client wants at once. Their list fills 74 kB.
pub(super) const MAX_WANTS: usize = 8192;
/// A further transfer between two neighbours begins only while fewer bytes and fewer shards than this are on their way.
/// So a liar holds up one large shard at a time.
const PER_LINK: (u64, usize) = (1 << 20, 16);
/// An offer is answered within this time. If a later summary does not name its shard, a note was lost.
pub(super) const ANSWER: Micros = 2 * SECOND;
/// Bytes a second of the slowest line whose transfers are in time: 4 Mbit/s.
const SLOWEST_LINE: u64 = 500_000;

/// Whether two neighbours, whose running transfers have these lengths, may begin another one.
pub(super) fn has_room(running: impl Iterator<Item = u64>) -> bool {
    let (bytes, count) = running.fold((0, 0), |(bytes, count), len| (bytes + len, count + 1));
    bytes < PER_LINK.0 && count < PER_LINK.1
}

/// The time after which the transfer of a shard is overdue: 19 seconds for 4 MiB. It has half of its provider's line.
pub(super) fn patience(len: u64) -> Micros {
    2 * SECOND + 2 * len * SECOND / SLOWEST_LINE
}
