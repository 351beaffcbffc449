//! Voting weights (R5). A member's weight is the number of tokens that it trained on in recent rounds.
//!
//! **Probation.** Records count work before an audit (another member's recomputation) has checked it, and keys cost
//! nothing. So an attacker could invent work under new keys faster than audits ban them, and take over the vote. To
//! prevent that, audits must *back* a member's weight: one confirmed round backs the weight that rounds of up to twice
//! its size give. All weight that is not backed is scaled down to at most a tenth of the total.
//!
//! A new run has no probation, because its founder would otherwise decide everything alone until the first audits are
//! done. Probation begins once audits back nine tenths of the weight, that of at least three voters; at the latest,
//! once they back sixteen voters. It ends only if no voter with confirmed work is left.

use std::cmp::Reverse;

use super::member::{Member, MemberStatus};
use crate::config::RunConfig;
use crate::types::*;

/// Maximum number of members that vote. All others may still train.
pub const MAX_VOTERS: usize = 128;
/// The largest sum of weights. Larger sums are scaled down, because the agreement engine computes three times the sum
/// in 64 bits.
const MAX_TOTAL_WEIGHT: u128 = 1 << 32;
/// Probation begins only with this many voters whose work is confirmed, since it takes two voters to convict a third.
const MIN_CONFIRMED: usize = 3;
/// With this many such voters probation begins in any case, even if new members keep coming.
const ENOUGH_CONFIRMED: usize = 16;
/// Under probation, the backed weight is at least this many times the other weight.
const BACKED_TIMES: u128 = 9;

/// The voting weights for one round.
pub struct Weights {
    /// The 128 active members with the most weight, sorted by id. No weight is 0.
    pub voters: Vec<(PeerId, u64)>,
    /// Whether the run has probation from now on.
    pub has_probation: bool,
}

/// Computes the voting weights for `round`. `had_probation` says whether the run had probation in the round before.
pub(crate) fn weigh(config: &RunConfig, members: &[Member], round: Round, had_probation: bool) -> Weights {
    let active = members.iter().filter(|member| member.status == MemberStatus::Active);
    let claims = active.map(|member| Claim::of(config, config.membership.weight_window, member, round, 0));
    let mut claims: Vec<Claim> = claims.filter(|claim| claim.backed + claim.rest > 0).collect();
    let confirmed = claims.iter().filter(|claim| claim.backed > 0).count();
    let sum = |part: fn(&Claim) -> u128| claims.iter().map(part).sum::<u128>();
    let is_mostly_backed = sum(|claim| claim.backed) >= BACKED_TIMES * sum(|claim| claim.rest);
    let needed = if is_mostly_backed {
        MIN_CONFIRMED
    } else {
        ENOUGH_CONFIRMED
    };
    let has_probation = match had_probation {
        true => confirmed > 0 || claims.is_empty(),
        false => confirmed >= needed && config.verification.audit_permille > 0,
    };
    if !has_probation {
        for claim in &mut claims {
            claim.backed += std::mem::take(&mut claim.rest);
        }
    }

    // Invented work must neither push a member out of the vote, nor move the cap on a single voter.
    claims.sort_by_key(|claim| (Reverse((claim.backed, claim.rest)), claim.id));
    claims.truncate(MAX_VOTERS);
    let (mut weights, mut rest): (Vec<u128>, Vec<u128>) = claims.iter().map(|claim| (claim.backed, claim.rest)).unzip();
    let backed = weights.partition_point(|weight| *weight > 0);
    let least = halving_cap(&weights[..backed]);
    cap(&mut weights[..backed], least);
    scale_down(&mut rest, weights.iter().sum::<u128>() / BACKED_TIMES);
    weights.iter_mut().zip(rest).for_each(|(weight, rest)| *weight += rest);
    Weights {
        voters: voters(&claims, weights),
        has_probation,
    }
}

/// Pairs the members of `claims` with their weights, sorted by id.
fn voters(claims: &[Claim], mut weights: Vec<u128>) -> Vec<(PeerId, u64)> {
    scale_down(&mut weights, MAX_TOTAL_WEIGHT);
    let weights = weights
        .into_iter()
        .map(|weight| u64::try_from(weight).unwrap_or(u64::MAX));
    let ids = claims.iter().map(|claim| claim.id);
    let mut voters: Vec<(PeerId, u64)> = ids.zip(weights).filter(|(_, weight)| *weight > 0).collect();
    voters.sort();
    voters
}

/// A member's recent tokens, as the part that audits back and the rest.
struct Claim {
    id: PeerId,
    backed: u128,
    rest: u128,
}

impl Claim {
    fn of(config: &RunConfig, window: u64, member: &Member, round: Round, audited: u64) -> Self {
        let mut all = recent_tokens(config, window, member, round, |tokens| tokens);
        if audited > 0 {
            let largest = member.largest_round().unwrap_or(0);
            all = (all + u128::from(audited)).min(recent_tokens(config, window, member, round, |_| largest));
        }
        let backed = all.min(2 * u128::from(member.confirmed_tokens) * u128::from(window));
        Self {
            id: member.id,
            backed,
            rest: all - backed,
        }
    }
}

/// The work of `window` rounds, which end `weight_delay` rounds before `round`.
fn recent_work<'a>(
    config: &RunConfig,
    window: u64,
    member: &'a Member,
    round: Round,
) -> impl Iterator<Item = &'a (Round, u64)> + use<'a> {
    let newest = round.0.saturating_sub(config.membership.weight_delay);
    let after = newest.saturating_sub(window);
    member.work.iter().filter(move |(at, _)| at.0 > after && at.0 <= newest)
}

/// The tokens that give a member weight in `round`.
fn recent_tokens(config: &RunConfig, window: u64, member: &Member, round: Round, counted: impl Fn(u64) -> u64) -> u128 {
    let newest = round.0.saturating_sub(config.membership.weight_delay);
    let worked = recent_work(config, window, member, round).filter(|(at, _)| *at > member.weightless_until);
    let before_the_run = u128::from(member.genesis_tokens) * u128::from(window.saturating_sub(newest));
    before_the_run + worked.map(|(_, tokens)| u128::from(counted(*tokens))).sum::<u128>()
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

/// Returns the lowest cap that leaves half of the total, and so at most doubles a share. The heaviest weight comes first.
fn halving_cap(weights: &[u128]) -> u128 {
    let mut rest: u128 = weights.iter().sum();
    let half = rest.div_ceil(2);
    let needed = |(capped, weight): (u128, &u128)| {
        rest -= weight;
        half.saturating_sub(rest).div_ceil(capped)
    };
    (1..).zip(weights).map(needed).max().unwrap_or(0)
}

/// Caps each weight at a [`quarter`] of the total, but not below `least`. The heaviest comes first.
fn cap(weights: &mut [u128], least: u128) {
    let limit = quarter(weights).map_or(u128::MAX, |limit| limit.max(least));
    weights.iter_mut().for_each(|weight| *weight = limit.min(*weight));
}

/// Returns the cap that is a quarter of the capped weights' total; `None` with fewer than five voters. The heaviest comes first.
/// If the `k` heaviest weights are capped at `c`, and all others add up to `rest`, the total is `k*c + rest`. A quarter
/// of it is `c = rest / (4 - k)`. The right `k` is the smallest that leaves no weight above `c`.
fn quarter(weights: &[u128]) -> Option<u128> {
    let mut rest: u128 = weights.iter().sum();
    // With `k = 3` the limit is `rest`, which includes `weights[3]`, so one always fits.
    (0..4).filter(|_| weights.len() >= 5).find_map(|k| {
        let limit = rest / (4 - k as u128);
        rest -= weights[k];
        (weights[k] <= limit).then_some(limit)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nobody_of_five_has_more_than_a_quarter() {
        for mut weights in [[900, 40, 30, 20, 10], [50, 50, 50, 50, 1], [1; 5], [400, 390, 5, 5, 5]] {
            cap(&mut weights, 0);
            let total: u128 = weights.iter().sum();
            assert!(
                weights.iter().all(|one| *one > 0 && one * 4 <= total + 4),
                "{weights:?}"
            );
        }
    }

    #[test]
    fn the_cap_at_most_doubles_a_share() {
        let capped = |mut weights: [u128; 5]| {
            let least = halving_cap(&weights);
            cap(&mut weights, least);
            weights
        };
        assert_eq!(capped([77, 6, 6, 6, 5]), [27, 6, 6, 6, 5]);
        assert_eq!(capped([60, 34, 2, 2, 2]), [22, 22, 2, 2, 2]);
        assert_eq!(capped([90, 7, 1, 1, 1]), [40, 7, 1, 1, 1]);
        assert_eq!(capped([40, 15, 15, 15, 15]), [20, 15, 15, 15, 15]);
    }
}
