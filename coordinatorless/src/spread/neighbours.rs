//! Draws the neighbours of a member.
//!
//! The round's seed puts the members on a ring. A member's *providers* follow it at fixed distances, and its *clients*
//! precede it at the same distances. So every member has equally many of both, and nobody can choose its neighbours.

use crate::types::{Hash, PeerId};

/// The number of providers, and of clients. If a third of the members lie, one member in 6,500 draws only liars.
const NEIGHBOURS: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Neighbours {
    /// The members from which this peer pulls shards.
    pub providers: Vec<PeerId>,
    /// The members to which this peer offers shards.
    pub clients: Vec<PeerId>,
}

impl Neighbours {
    /// A peer that is not among the `members` has no neighbours.
    pub fn draw(seed: &[u8; 32], members: impl Iterator<Item = PeerId>, me: &PeerId) -> Self {
        let mut ring: Vec<PeerId> = members.collect();
        ring.sort_by_cached_key(|id| Hash::of([*seed, id.0].as_flattened()));
        let (Some(at), len) = (ring.iter().position(|id| id == me), ring.len()) else {
            return Self::default();
        };
        Self {
            providers: distances(len).map(|by| ring[(at + by) % len]).collect(),
            clients: distances(len).map(|by| ring[(at + len - by) % len]).collect(),
        }
    }
}

/// The distances on a ring of `len` members. They grow by a constant factor, so that few steps lead to any member.
fn distances(len: usize) -> impl Iterator<Item = usize> {
    let power = move |step: u32| (len as u128).pow(step).isqrt().isqrt().isqrt() as usize;
    let growing = (0..NEIGHBOURS as u32).scan(0, move |last, step| {
        *last = power(step).max(*last + 1);
        Some(*last)
    });
    growing.take_while(move |by| *by < len)
}
