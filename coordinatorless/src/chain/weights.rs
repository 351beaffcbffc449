//! Voting weights (R5). A member's weight is the number of tokens that it trained on in recent rounds.
//!
//! **Probation.** Records count work before an audit (another member's recomputation) has checked it, and keys cost
//! nothing. So an attacker could invent work under new keys faster than audits ban them, and take over the vote. To
//! prevent that, audits must *back* a member's weight: one confirmed round backs the weight that rounds of up to twice
//! its size give. All weight that is not backed is scaled down to at most a quarter of the total, which can neither
//! stop nor decide anything.
//!
//! A new run has no probation, because its founder would otherwise decide everything alone until the first audits are
//! done. Probation begins once it changes nothing: at least three voters have confirmed work, and three quarters of the
//! weight are backed. It ends only if no voter with confirmed work is left.

use std::cmp::Reverse;

use super::members::{Member, MemberStatus};
use crate::config::RunConfig;
use crate::types::*;

/// Maximum number of members that vote. All others may still train.
pub const MAX_VOTERS: usize = 128;
/// The largest sum of weights. Larger sums are scaled down, because the agreement engine computes three times the sum
/// in 64 bits.
const MAX_TOTAL_WEIGHT: u128 = 1 << 32;
/// Probation begins only with this many voters whose work is confirmed, since it takes two voters to convict a third.
const MIN_CONFIRMED: usize = 3;

/// The voting weights for one round.
pub struct Weights {
    /// The 128 active members with the most weight, sorted by id. No weight is 0.
    pub voters: Vec<(PeerId, u64)>,
    /// Whether the run has probation from now on.
    pub has_probation: bool,
}

/// Computes the voting weights for `round`. `had_probation` says whether the run had probation in the round before.
pub fn weights(config: &RunConfig, members: &[Member], round: Round, had_probation: bool) -> Weights {
    let backed = |(member, weight): &(&Member, u128)| {
        let most = 2 * u128::from(member.confirmed_tokens) * u128::from(config.membership.weight_window);
        most.min(*weight)
    };
    let active = members.iter().filter(|member| member.status == MemberStatus::Active);
    let claimed = active.map(|member| (member, recent_tokens(config, member, round)));
    let mut voters: Vec<(&Member, u128)> = claimed.filter(|(_, weight)| *weight > 0).collect();
    if had_probation {
        // Invented work must not push members with confirmed work out of the vote.
        voters.sort_by_key(|voter| (Reverse((backed(voter), voter.1)), voter.0.id));
        voters.truncate(MAX_VOTERS);
    }
    voters.sort_by_key(|(member, weight)| (Reverse(*weight), member.id));
    voters.truncate(MAX_VOTERS);
    cap(&mut voters);

    // Each voter's weight, as its backed part and the rest.
    let (mut sure, mut rest): (Vec<u128>, Vec<u128>) = voters
        .iter()
        .map(|voter| (backed(voter), voter.1 - backed(voter)))
        .unzip();
    let allowed = sure.iter().sum::<u128>() / 3;
    let confirmed = sure.iter().filter(|weight| **weight > 0).count();
    let has_probation = match had_probation {
        true => confirmed > 0 || voters.is_empty(),
        false => {
            config.verification.audit_permille > 0 && confirmed >= MIN_CONFIRMED && rest.iter().sum::<u128>() <= allowed
        }
    };
    if has_probation {
        scale_down(&mut rest, allowed);
    }
    sure.iter_mut().zip(rest).for_each(|(weight, rest)| *weight += rest);
    scale_down(&mut sure, MAX_TOTAL_WEIGHT);

    let weights = sure.into_iter().map(|weight| u64::try_from(weight).unwrap_or(u64::MAX));
    let ids = voters.iter().map(|(member, _)| member.id);
    let mut voters: Vec<(PeerId, u64)> = ids.zip(weights).filter(|(_, weight)| *weight > 0).collect();
    voters.sort();
    Weights { voters, has_probation }
}

/// The tokens that give a member weight in `round`: those of `weight_window` rounds, which end `weight_delay` rounds
/// before it.
fn recent_tokens(config: &RunConfig, member: &Member, round: Round) -> u128 {
    let window = config.membership.weight_window;
    let newest = round.0.saturating_sub(config.membership.weight_delay);
    let after = newest.saturating_sub(window).max(member.weightless_until.0);
    let worked = member.work.iter().filter(|(at, _)| at.0 > after && at.0 <= newest);
    let before_the_run = u128::from(member.genesis_tokens) * u128::from(window.saturating_sub(newest));
    before_the_run + worked.map(|(_, tokens)| u128::from(*tokens)).sum::<u128>()
}

/// Scales weights by one factor so that their sum is at most `limit`.
fn scale_down(weights: &mut [u128], limit: u128) {
    let total: u128 = weights.iter().sum();
    if total > limit {
        for weight in weights {
            *weight = weight.saturating_mul(limit) / total;
        }
    }
}

/// Caps each weight at a quarter of the total if there are at least five voters. `raw` is sorted, heaviest first.
/// If the `k` heaviest weights are capped at `c`, and all others add up to `rest`, the total is `k*c + rest`. A quarter
/// of it is `c = rest / (4 - k)`. The right `k` is the smallest that leaves no weight above `c`.
fn cap<T>(raw: &mut [(T, u128)]) {
    if raw.len() < 5 {
        return;
    }
    let total: u128 = raw.iter().map(|(_, weight)| weight).sum();
    let mut rest = total;
    for k in 0..4usize {
        let limit = rest / (4 - k as u128);
        if raw[k].1 <= limit {
            if k > 0 {
                raw[..k].iter_mut().for_each(|(_, weight)| *weight = limit);
            }
            return;
        }
        rest -= raw[k].1;
    }
    // Never reached: with `k = 3` the limit is `rest`, which includes `raw[3]`.
    let limit = raw[4].1.max(1);
    raw[..4].iter_mut().for_each(|(_, weight)| *weight = limit);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_of_five_has_more_than_a_quarter() {
        for weights in [
            [900u128, 40, 30, 20, 10],
            [50, 50, 50, 50, 1],
            [1, 1, 1, 1, 1],
            [400, 390, 5, 5, 5],
        ] {
            let mut raw: Vec<_> = weights
                .iter()
                .enumerate()
                .map(|(i, w)| (PeerId([i as u8; 32]), *w))
                .collect();
            cap(&mut raw);
            let total: u128 = raw.iter().map(|(_, w)| w).sum();
            assert!(
                raw.iter().all(|(_, w)| *w > 0 && w * 4 <= total + 4),
                "{weights:?} -> {raw:?}"
            );
        }
    }
}
