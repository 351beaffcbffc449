//! The filter [`Pairs`](super::Filter::Pairs): judges contributions by their cosines with each other.
//!
//! Honest contributions are nearly orthogonal, and agree slightly. So liars have two ways to do harm: they point against
//! the others, or they all point the same way and outweigh them. (Thirteen equal contributions have a sum of length 13,
//! and 51 orthogonal ones of length 7.) The filter has a step for each.
//!
//! Both steps use the *typical* cosine: the median over all members of a member's median absolute cosine, and at least
//! twice that of chance. Medians go by weight, so many small members count as one large one.
//!
//! 1. **Opponents are left out.** A contribution's *support* is the weighted sum of its cosines with the others. Each
//!    counts at most as the typical one, so liars cannot vouch much for each other. A contribution is an opponent if its
//!    support is more negative than chance explains, and stays negative without the third of the weight that opposes it
//!    most. So if its support among the honest is not negative, liars with up to a third of the weight cannot remove it,
//!    whatever they send. If opponents have half of the weight or more, all stay.
//! 2. **Crowds lose weight.** Along a contribution's direction, the sum may reach one and a half times the
//!    contribution's own part, plus what all would add with twice the typical cosine. If the sum reaches further,
//!    the contribution's weight falls until it fits, but never to zero. So copies count as a few members,
//!    however many there are. An honest member that liars copy loses weight too, but only while the sum has more of its
//!    direction than it would have without them.
//!
//! Liars can still add noise, each cancel one honest member, or push at positions that no honest member sends.
//! `launch/lab/results/learning.md` has the measurements.
//!
//! All sums are in integers, and all members are judged at once, so their order does not matter.
//!
//! One liar with many tokens is not thinned out as a crowd is, and honest members with very unequal tokens may lose
//! some influence.

use super::cosines::{Cosines, ONE};
use crate::codec::weighted_median;

/// Number of fraction bits of [`Member::length`].
pub(super) const LENGTH_BITS: u32 = 16;

/// By how many standard deviations of chance the support of an opponent is below zero.
const BEYOND_CHANCE: i128 = 3;

/// Most steps in which the weights of crowds settle. Copies need one.
const SETTLING_STEPS: usize = 64;

#[derive(Clone, Copy, Debug)]
pub(super) struct Member {
    /// Zero if the contribution has no influence on the sum.
    pub(super) weight: u64,
    /// The clipped norm over the median norm, in units of `2^-LENGTH_BITS`; at least one unit.
    pub(super) length: u64,
}

/// Returns the weight that each member keeps.
pub(super) fn kept_weights(cosines: &Cosines, members: &[Member]) -> Vec<u64> {
    let typical = typical_cosine(cosines, members);
    let weight = |members: &[Member]| members.iter().map(|member| member.weight).sum::<u64>();
    let mut rest = members.to_vec();
    for (index, member) in rest.iter_mut().enumerate() {
        if is_opponent(
            others(cosines, members, index),
            weight(members),
            typical,
            cosines.chance(),
        ) {
            member.weight = 0;
        }
    }
    let rest = if 2 * weight(&rest) > weight(members) {
        &rest
    } else {
        members
    };
    thin_crowds(cosines, rest, typical)
}

/// Returns the cosine of one member with each other member, and the other's weight.
fn others(cosines: &Cosines, members: &[Member], own: usize) -> Vec<(i64, u64)> {
    let all = cosines.row(own).zip(members).enumerate();
    all.filter(|(index, (_, member))| *index != own && member.weight > 0)
        .map(|(_, (cosine, member))| (cosine, member.weight))
        .collect()
}

fn typical_cosine(cosines: &Cosines, members: &[Member]) -> i64 {
    let typical = |(index, member): (usize, &Member)| {
        let mut others = others(cosines, members, index);
        others.iter_mut().for_each(|(cosine, _)| *cosine = cosine.abs());
        (weighted_median(&mut others), member.weight)
    };
    let mut typical: Vec<_> = members.iter().enumerate().map(typical).collect();
    weighted_median(&mut typical).max(2 * cosines.chance())
}

fn is_opponent(mut others: Vec<(i64, u64)>, total_weight: u64, typical: i64, chance: i64) -> bool {
    others.sort_unstable();
    let (mut support, mut trimmed, mut squares) = (0, 0, 0);
    // Both `to_trim` and `trimmed` count thirds of a unit of weight.
    let mut to_trim = i128::from(total_weight);
    for (cosine, weight) in others {
        let (cosine, weight) = (i128::from(cosine.min(typical)), i128::from(weight));
        let cut = if cosine < 0 { to_trim.min(3 * weight) } else { 0 };
        to_trim -= cut;
        support += cosine * weight;
        trimmed += cosine * (3 * weight - cut);
        squares += weight * weight;
    }
    trimmed < 0 && support < -BEYOND_CHANCE * i128::from(chance) * squares.isqrt()
}

/// Lowers weights by projected gradient descent. A member's *part* is the length that it adds to the sum: weight times
/// length. All parts together are below 2^43, so no product here reaches 2^120.
fn thin_crowds(cosines: &Cosines, members: &[Member], typical: i64) -> Vec<u64> {
    let whole: Vec<i128> = members.iter().map(|one| i128::from(one.weight * one.length)).collect();
    let ordinary = whole.iter().sum::<i128>() * i128::from(2 * typical);
    // With steps divided by these sums, members that overlap do not overshoot together.
    let overlaps: Vec<i128> = (0..whole.len())
        .map(|index| dot(cosines.row(index).map(i64::abs), &whole).max(1))
        .collect();
    let mut parts = whole.clone();
    for _ in 0..SETTLING_STEPS {
        let step = |index: usize| {
            let (whole, overlap) = (whole[index], overlaps[index]);
            let allowed = whole * i128::from(3 * ONE / 2) + ordinary;
            let room = allowed - dot(cosines.row(index), &parts);
            let least = (whole * allowed / overlap).max(1);
            (parts[index] + whole * room / overlap).max(least).min(whole)
        };
        let next: Vec<i128> = (0..whole.len()).map(step).collect();
        if next == parts {
            break;
        }
        parts = next;
    }
    let weight = |(part, member): (i128, &Member)| (part as u64).div_ceil(member.length);
    parts.into_iter().zip(members).map(weight).collect()
}

fn dot(cosines: impl Iterator<Item = i64>, parts: &[i128]) -> i128 {
    cosines.zip(parts).map(|(cosine, part)| i128::from(cosine) * part).sum()
}
