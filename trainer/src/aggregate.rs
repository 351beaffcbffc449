//! Sums the contributions of a round in integers. The sum has the same bits in any order, on any hardware and with any
//! number of threads.
//!
//! 1. **Caps.** In the sparse codec, all values that a contribution sends in a chunk have one magnitude, the *scale*. A
//!    scale above twice the chunk's weighted median over all contributions counts as twice that median
//!    ([`Codec::caps`]).
//! 2. **Norms.** The norm of a contribution is the integer square root of its exact squared norm, in units of `2^-32`.
//!    Norms above the weighted *median* are clipped to it, by a factor `floor(median * 2^32 / norm) / 2^32`. The median
//!    covers all contributions with a weight and a norm above zero; of two middle ones it is the lower. Members with
//!    less than half of the weight cannot move it beyond the norms of the others, and splitting into many small members
//!    does not help them. [`Filter::SmoothPairs`] clips to a mean of the norms just below the median instead.
//! 3. **Weights** are the numbers of tokens that the round counts for each contribution. If the largest has too many
//!    bits, all are shifted right by the same amount ([`weight_shift`]), but never below 1.
//! 4. **Sum.** Each value becomes an integer, `floor(value * clip * weight)` in units of `2^-32`, and is added to the
//!    sum of its parameter.
//! 5. **Agreement.** Contributions that point against the rest are left out, and those that are too much alike lose
//!    weight ([below](#agreement)).
//! 6. The [outer step](crate::outer_step) divides by the *total* weight. If it divided the sum of a parameter by the
//!    number of members that sent a value for it, a value that only an attacker sends would count as if all sent it.
//!
//! Unusual contributions:
//!
//! | contributions | result |
//! |---|---|
//! | none, or all with 0 tokens | all sums and the total weight are zero; the model stays |
//! | one with 0 tokens | must decode; has no weight and no influence on the median |
//! | one with only zeros | adds its weight to the total; does not count for the median, so many cannot make it zero |
//! | only zeros from all | all sums are zero |
//! | one with a huge norm | is clipped to the median, so it moves the model no further than others of its weight |
//! | a single one | is its own median, so it is not clipped |
//! | tokens near 2^64 | are shifted into the available bits; other weights stay at least 1 |
//! | one that does not decode | an error names it; there is no update |
//!
//! # Agreement
//!
//! Norms are already clipped, so a liar can only choose the direction of its contribution. Honest contributions agree
//! slightly, and a [`Filter`] uses that. It needs at least three contributions with values. `aggregate/pairs.rs`
//! describes the filter of present runs.
//!
//! Trimmed means, medians and votes per parameter do not fit sparse contributions: for nine tenths of the values, no
//! other of four members sends one for the same parameter, and those would be lost.
//!
//! # Cost
//!
//! A peer never holds the sums of all parameters. Each pass decodes all contributions, one block at a time. The outer
//! step takes one pass, and so does [`Filter::Pairs`]. [`Filter::Sum`] takes two, and two more for each contribution
//! that it removes.

mod clipping;
mod cosines;
mod pairs;

use std::ops::Range;

use crate::codec::{CLIP_BITS, Caps, Codec, DecodeError, INNER_BITS, Rotation, VALUE_BITS, weighted_median};
use crate::config::AggregationRule;
use crate::parallel::{run, split};
use cosines::Cosines;
use pairs::{LENGTH_BITS, Member};

/// Number of bits for the magnitude of a sum. One of the 64 bits of an `i64` is the sign, and one is spare.
const SUM_BITS: u32 = 62;

/// Fewest bits of a weight. With fewer, the work of different members would look the same.
const MIN_WEIGHT_BITS: u32 = 8;

/// Fewest bits of a weight under [`Filter::Pairs`], which keeps fractions of weights. They allow 4,096 contributions.
const MIN_PAIRS_WEIGHT_BITS: u32 = 14;

/// How the contributions of a round are limited and filtered. It follows from a run's rule and protocol ([`Self::of`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Filter {
    /// [`AggregationRule::Mean`].
    Mean,
    /// [`AggregationRule::MedianNorm`].
    MedianNorm,
    /// [`AggregationRule::Agreement`] up to protocol 15: compares each contribution with the sum of the others. Many
    /// liars that act together defeat it.
    Sum,
    /// [`AggregationRule::Agreement`] in protocols 16 to 18: compares each contribution with each other one.
    Pairs,
    /// [`AggregationRule::Agreement`] from protocol 19 on: as [`Self::Pairs`], with a limit on norms that does not jump
    /// when a member leaves.
    SmoothPairs,
}

impl Filter {
    /// Returns the filter with which a run of this protocol follows `rule`.
    #[must_use]
    pub fn of(rule: AggregationRule, protocol: u16) -> Self {
        match rule {
            AggregationRule::Agreement if protocol >= 19 => Self::SmoothPairs,
            AggregationRule::Agreement if protocol >= 16 => Self::Pairs,
            rule => rule.into(),
        }
    }
}

impl From<AggregationRule> for Filter {
    /// Returns the filter of protocol 15.
    fn from(rule: AggregationRule) -> Self {
        match rule {
            AggregationRule::Mean => Self::Mean,
            AggregationRule::MedianNorm => Self::MedianNorm,
            AggregationRule::Agreement => Self::Sum,
        }
    }
}

#[derive(Debug)]
pub struct Weighted<'a, S: AsRef<[u8]>> {
    /// Tokens that the round counts for this contribution.
    pub tokens: u64,
    pub shards: &'a [S],
}

impl<S: AsRef<[u8]>> Clone for Weighted<'_, S> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<S: AsRef<[u8]>> Copy for Weighted<'_, S> {}

/// Calls `work` with contributions whose shards are plain slices, so that `work` need not be generic.
///
/// Generic code is compiled in the crate that calls it, and the peer's crate is hardly optimized. So the functions that
/// peers call only convert their arguments, and leave their loops to functions that are not generic.
pub(crate) fn with_plain_shards<S: AsRef<[u8]>, R>(
    contributions: &[Weighted<'_, S>],
    work: impl FnOnce(&[Weighted<'_, &[u8]>]) -> R,
) -> R {
    let shards: Vec<Vec<&[u8]>> = contributions.iter().map(|one| plain(one.shards)).collect();
    let weighted = contributions.iter().zip(&shards).map(|(one, shards)| Weighted {
        tokens: one.tokens,
        shards,
    });
    work(&weighted.collect::<Vec<_>>())
}

pub(crate) fn plain(shards: &[impl AsRef<[u8]>]) -> Vec<&[u8]> {
    shards.iter().map(AsRef::as_ref).collect()
}

/// Why contributions cannot be summed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AggregateError {
    #[error("contribution {contribution}: {source}")]
    Decode {
        /// Index in the input.
        contribution: usize,
        source: DecodeError,
    },
    /// There are so many members that too few bits remain for their weights.
    #[error("{peers} peers leave {found} bits for a weight, at least {expected} are needed")]
    TooManyPeers {
        peers: usize,
        expected: u32,
        /// Bits that remain for a weight.
        found: u32,
    },
}

/// Returns by how many bits the numbers of tokens are shifted right to become weights, for `peers` contributions of at
/// most `max_tokens` tokens each. After this shift, a sum of value times weight over all peers cannot overflow.
///
/// # Errors
/// So many members leave fewer than `min_bits` bits for a weight.
fn weight_shift(peers: usize, max_tokens: u64, min_bits: u32) -> Result<u32, AggregateError> {
    let peer_bits = peers.max(1).next_power_of_two().ilog2();
    let weight_bits = SUM_BITS.saturating_sub(VALUE_BITS + peer_bits);
    if weight_bits < min_bits {
        return Err(AggregateError::TooManyPeers {
            peers,
            expected: min_bits,
            found: weight_bits,
        });
    }
    let token_bits = u64::BITS - max_tokens.leading_zeros();
    Ok(token_bits.saturating_sub(weight_bits))
}

/// How much one contribution counts in the sum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// The weight of the contribution.
    pub weight: u64,
    /// The norm of the contribution after capping its scales, in units of `2^-32`, rounded down.
    pub norm: u64,
    /// The factor by which clipping scales the contribution's values, in units of `2^-32`. `2^32` means not clipped.
    pub clip: u64,
}

impl Share {
    /// Returns whether the contribution has influence on the sum.
    fn counts(&self) -> bool {
        self.norm > 0 && self.weight > 0
    }
}

/// The sum of a round's contributions. It takes eight bytes a parameter, so it is for experiments and tests. Peers use
/// [`OuterStep::advance`](crate::outer_step::OuterStep::advance).
#[derive(Clone, Debug, PartialEq)]
pub struct Update {
    /// The sums are those of rotated values.
    pub(crate) rotation: Rotation,
    sums: Vec<i64>,
    total_weight: u64,
    shares: Vec<Share>,
}

impl Update {
    #[must_use]
    pub fn sums(&self) -> &[i64] {
        &self.sums
    }

    /// Returns the total weight of the contributions, by which the outer step divides the sums. It is zero if no
    /// contribution has tokens.
    #[must_use]
    pub fn total_weight(&self) -> u64 {
        self.total_weight
    }

    /// Returns how each contribution entered the sum, in the order of the input.
    #[must_use]
    pub fn shares(&self) -> &[Share] {
        &self.shares
    }
}

/// Sums contributions on at most `threads` threads. The result is the same for any number of threads.
///
/// # Errors
/// A contribution does not decode, or there are too many members.
pub fn aggregate<C: Codec, S: AsRef<[u8]> + Sync>(
    codec: &C,
    contributions: &[Weighted<'_, S>],
    filter: Filter,
    threads: usize,
) -> Result<Update, AggregateError> {
    let (round, shares) = Round::weigh(codec, contributions, filter, threads)?;
    let mut sums = vec![0; codec.params()];
    round.sum_into(&shares, round.by_block(&mut sums), |part, sums| {
        part.copy_from_slice(sums)
    })?;
    Ok(Update {
        rotation: codec.rotation(),
        sums,
        total_weight: total_weight(&shares),
        shares,
    })
}

pub(crate) fn total_weight(shares: &[Share]) -> u64 {
    shares.iter().map(|share| share.weight).sum()
}

/// The contributions of a round, split into blocks, and the caps on their scales.
pub(crate) struct Round<'a, C: Codec> {
    codec: &'a C,
    blocks: Vec<Vec<&'a [u8]>>,
    caps: Caps,
    threads: usize,
}

impl<'a, C: Codec> Round<'a, C> {
    /// Decides how much each contribution counts. If this succeeds, all contributions decode.
    pub(crate) fn weigh<S: AsRef<[u8]> + Sync>(
        codec: &'a C,
        contributions: &[Weighted<'a, S>],
        filter: Filter,
        threads: usize,
    ) -> Result<(Self, Vec<Share>), AggregateError> {
        let blocks = split_all(codec, contributions)?;
        let weights = weights(contributions, filter)?;
        let caps = match filter {
            Filter::Mean => Caps::default(),
            Filter::MedianNorm | Filter::Sum | Filter::Pairs | Filter::SmoothPairs => codec
                .caps(&blocks, &weights)
                .map_err(|(contribution, source)| AggregateError::Decode { contribution, source })?,
        };
        let round = Self {
            codec,
            blocks,
            caps,
            threads,
        };
        let mut shares = round.shares(&weights)?;
        let limit = norm_limit(&shares, filter);
        clip(&mut shares, limit);
        match filter {
            Filter::Sum if are_comparable(&shares) => keep_agreeing(&round, &mut shares)?,
            Filter::Pairs | Filter::SmoothPairs if are_comparable(&shares) => {
                compare_pairs(&round, &mut shares, limit)?
            }
            _ => check_all(codec, contributions, threads)?,
        }
        Ok((round, shares))
    }

    /// Returns the weight and norm of each contribution. Nothing is clipped yet.
    fn shares(&self, weights: &[u64]) -> Result<Vec<Share>, AggregateError> {
        let share = |(contribution, (weight, blocks)): (usize, (&u64, &Vec<&[u8]>))| {
            let squared = self.codec.norm_squared(blocks, &self.caps);
            let squared = squared.map_err(|source| AggregateError::Decode { contribution, source })?;
            Ok(Share {
                weight: *weight,
                // At most 2^40 values below 2^36 have a norm below 2^56.
                norm: squared.isqrt() as u64,
                clip: 1 << CLIP_BITS,
            })
        };
        weights.iter().zip(&self.blocks).enumerate().map(share).collect()
    }

    /// Splits `values`, one for each parameter, into those of each block. Empty `values` give empty parts.
    pub(crate) fn by_block<'v, T>(&self, mut values: &'v mut [T]) -> impl Iterator<Item = &'v mut [T]> {
        (0..self.codec.blocks()).map(move |block| {
            let len = self.codec.blocks_params(block..block + 1).len();
            values.split_off_mut(..len).unwrap_or_default()
        })
    }

    /// Calls `each` for every block, on several threads, with the block's item of `targets` and its weighted sums.
    pub(crate) fn sum_into<T: Send>(
        &self,
        shares: &[Share],
        mut targets: impl Iterator<Item = T>,
        each: impl Fn(&mut T, &[i64]) + Sync,
    ) -> Result<(), AggregateError> {
        let each = &each;
        let jobs = split(self.codec.blocks(), self.threads).map(|range| {
            let mut own: Vec<T> = targets.by_ref().take(range.len()).collect();
            move || {
                self.sum_blocks(range.clone(), shares, |block, sums| {
                    each(&mut own[block - range.start], sums);
                    Ok(())
                })
            }
        });
        // Results are in order, so the reported error does not depend on timing.
        run(jobs.collect()).into_iter().collect()
    }

    /// Sums one block after the other over all contributions, and calls `each` with the block's number and sums.
    fn sum_blocks(
        &self,
        range: Range<usize>,
        shares: &[Share],
        mut each: impl FnMut(usize, &[i64]) -> Result<(), AggregateError>,
    ) -> Result<(), AggregateError> {
        let factor = |share: &Share| self.codec.factor(share.clip, share.weight);
        let factors: Vec<C::Factor> = shares.iter().map(factor).collect();
        let (mut reader, mut sums) = (self.codec.reader(), Vec::new());
        for block in range {
            // `fill` is several times as fast as `resize`.
            sums.fill(0);
            sums.resize(self.codec.blocks_params(block..block + 1).len(), 0);
            for (contribution, (blocks, factor)) in self.blocks.iter().zip(&factors).enumerate() {
                self.codec
                    .add(&mut reader, block, blocks[block], factor, &self.caps, &mut sums)
                    .map_err(|source| AggregateError::Decode { contribution, source })?;
            }
            each(block, &sums)?;
        }
        Ok(())
    }

    /// Returns the inner product of every contribution with the weighted sum of all.
    fn inner(&self, shares: &[Share]) -> Result<Vec<i128>, AggregateError> {
        let jobs = split(self.codec.blocks(), self.threads)
            .map(|range| move || self.inner_of(range, shares))
            .collect();
        let mut all = vec![0; self.blocks.len()];
        for products in run(jobs) {
            for (all, part) in all.iter_mut().zip(products?) {
                *all += part;
            }
        }
        Ok(all)
    }

    /// Returns the part of [`Self::inner`] that comes from a range of blocks.
    fn inner_of(&self, range: Range<usize>, shares: &[Share]) -> Result<Vec<i128>, AggregateError> {
        let mut reader = self.codec.reader();
        let mut products = vec![0; self.blocks.len()];
        self.sum_blocks(range, shares, |block, sums| {
            for (contribution, (product, blocks)) in products.iter_mut().zip(&self.blocks).enumerate() {
                *product += self
                    .codec
                    .inner(&mut reader, block, blocks[block], &self.caps, sums)
                    .map_err(|source| AggregateError::Decode { contribution, source })?;
            }
            Ok(())
        })?;
        Ok(products)
    }
}

fn check_all<C: Codec, S: AsRef<[u8]> + Sync>(
    codec: &C,
    contributions: &[Weighted<'_, S>],
    threads: usize,
) -> Result<(), AggregateError> {
    let check = |contribution: usize| {
        let checked = codec.check(contributions[contribution].shards);
        checked.map_err(|source| AggregateError::Decode { contribution, source })
    };
    let jobs = split(contributions.len(), threads).map(|mut range| move || range.try_for_each(check));
    run(jobs.collect()).into_iter().collect()
}

fn split_all<'a, C: Codec, S: AsRef<[u8]>>(
    codec: &C,
    contributions: &[Weighted<'a, S>],
) -> Result<Vec<Vec<&'a [u8]>>, AggregateError> {
    let split = |(contribution, weighted): (usize, &Weighted<'a, S>)| {
        codec
            .split(weighted.shards)
            .map_err(|source| AggregateError::Decode { contribution, source })
    };
    contributions.iter().enumerate().map(split).collect()
}

/// Returns the weight of each contribution: its tokens, shifted right by [`weight_shift`], but at least 1 if there are
/// any.
fn weights<S: AsRef<[u8]>>(contributions: &[Weighted<'_, S>], filter: Filter) -> Result<Vec<u64>, AggregateError> {
    let min_bits = match filter {
        Filter::Pairs | Filter::SmoothPairs => MIN_PAIRS_WEIGHT_BITS,
        _ => MIN_WEIGHT_BITS,
    };
    let tokens = || contributions.iter().map(|weighted| weighted.tokens);
    let shift = weight_shift(contributions.len(), tokens().max().unwrap_or(0), min_bits)?;
    Ok(tokens().map(|tokens| (tokens >> shift).max(tokens.min(1))).collect())
}

/// Smallest number of contributions that are compared. If only two disagree, nothing shows which one is wrong.
const FEWEST: usize = 3;

fn are_comparable(shares: &[Share]) -> bool {
    shares.iter().filter(|share| share.counts()).count() >= FEWEST
}

/// Applies [`Filter::Pairs`] to the weights of the contributions that count.
fn compare_pairs<C: Codec>(round: &Round<'_, C>, shares: &mut [Share], norm_limit: u64) -> Result<(), AggregateError> {
    let norms: Vec<u64> = shares.iter().map(|share| share.norm).collect();
    let cosines = Cosines::of(round.codec, &round.blocks, &norms, &round.caps, round.threads)
        .map_err(|(contribution, source)| AggregateError::Decode { contribution, source })?;
    let member = |share: &Share| Member {
        weight: if share.counts() { share.weight } else { 0 },
        length: ((u128::from(share.norm.min(norm_limit)) << LENGTH_BITS) / u128::from(norm_limit)).max(1) as u64,
    };
    let kept = pairs::kept_weights(&cosines, &shares.iter().map(member).collect::<Vec<_>>());
    for (share, weight) in shares.iter_mut().zip(kept).filter(|(share, _)| share.counts()) {
        share.weight = weight;
    }
    Ok(())
}

/// Applies [`Filter::Sum`]. The *agreement* of a contribution is its inner product with the rest of the sum. While any
/// agreement is negative, the contribution that opposes the sum most loses its weight. One at a time, because a liar
/// that sends the opposite of an honest member's values makes that member look bad until the liar is gone. If this would
/// remove half of the weight or more, all stay.
fn keep_agreeing<C: Codec>(round: &Round<'_, C>, shares: &mut [Share]) -> Result<(), AggregateError> {
    let all = shares.to_vec();
    let weight = |shares: &[Share]| -> u128 {
        let counted = shares.iter().filter(|share| share.counts());
        counted.map(|share| u128::from(share.weight)).sum()
    };
    while are_comparable(shares) {
        let inner = round.inner(shares)?;
        let lowest = inner
            .into_iter()
            .zip(&*shares)
            .enumerate()
            .filter(|(_, (_, share))| share.counts())
            .map(|(index, (inner, share))| (effect(inner - own_part(share), share), index))
            .min_by(|(a, _), (b, _)| a.total_cmp(b));
        let Some((_, index)) = lowest.filter(|(effect, _)| *effect < 0.0) else {
            return Ok(());
        };
        shares[index].weight = 0;
        if 2 * weight(shares) <= weight(&all) {
            shares.copy_from_slice(&all);
            break;
        }
    }
    Ok(())
}

/// Returns how much a contribution supports the rest of the sum (positive) or opposes it (negative): its agreement
/// times its clip factor and weight. The results are only compared with each other, and every processor rounds these
/// operations alike.
fn effect(agreement: i128, share: &Share) -> f64 {
    agreement as f64 * (u128::from(share.clip) * u128::from(share.weight)) as f64
}

/// Returns the inner product of a contribution with its own part of the sums, rounded down: `norm^2 * clip * weight` in
/// the units of [`Codec::inner`]. A norm is below 2^56, and clip times weight is below 2^58. If their full product does
/// not fit into 128 bits, the division comes first.
fn own_part(share: &Share) -> i128 {
    const HALF: u32 = CLIP_BITS / 2;
    let squared = u128::from(share.norm).pow(2) >> INNER_BITS; // below 2^88
    let factor = (u128::from(share.clip) * u128::from(share.weight)) >> HALF; // below 2^42
    let part = squared
        .checked_mul(factor)
        .map_or((squared >> HALF) * factor, |product| product >> HALF);
    part as i128 // below 2^114
}

/// Returns the largest norm with which a contribution counts. Contributions without norm or weight have no influence on it.
fn norm_limit(shares: &[Share], filter: Filter) -> u64 {
    let counted = shares.iter().filter(|share| share.counts());
    let mut norms = Vec::from_iter(counted.map(|share| (share.norm, share.weight)));
    match filter {
        Filter::Mean => u64::MAX,
        Filter::MedianNorm | Filter::Sum | Filter::Pairs => weighted_median(&mut norms),
        Filter::SmoothPairs => clipping::trimmed_mean(&mut norms),
    }
}

fn clip(shares: &mut [Share], limit: u64) {
    for share in shares.iter_mut().filter(|share| share.norm > limit) {
        // The clip factor is below 2^32, because the norm is larger than the limit.
        share.clip = ((u128::from(limit) << CLIP_BITS) / u128::from(share.norm)) as u64;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_sum_fits_and_small_weights_are_tokens() {
        for peers in [1, 2, 3, 4, 5, 128, 129, 1 << 18] {
            let shift = weight_shift(peers, u64::MAX, MIN_WEIGHT_BITS).unwrap();
            let largest = (peers as u128 * u128::from(u64::MAX >> shift)) << VALUE_BITS;
            assert!(largest < 1 << SUM_BITS, "{peers} peers");
        }
        assert_eq!(
            weight_shift(4, 60_000, MIN_WEIGHT_BITS),
            Ok(0),
            "the demo's weights are its tokens"
        );
        let error = AggregateError::TooManyPeers {
            peers: (1 << 18) + 1,
            expected: MIN_WEIGHT_BITS,
            found: 7,
        };
        assert_eq!(weight_shift((1 << 18) + 1, 1, MIN_WEIGHT_BITS), Err(error));
        assert!(weight_shift(usize::MAX / 2, 1, MIN_WEIGHT_BITS).is_err());
    }

    #[test]
    fn the_median_goes_by_weight_and_ignores_the_silent() {
        let share = |weight, norm| Share {
            weight,
            norm,
            clip: 1 << CLIP_BITS,
        };
        let median_norm = |shares: &[Share]| norm_limit(shares, Filter::MedianNorm);
        assert_eq!(median_norm(&[]), 0);
        assert_eq!(median_norm(&[share(5, 0), share(0, 9)]), 0);
        assert_eq!(median_norm(&[share(1, 7), share(1, 3)]), 3, "the lower of two");
        assert_eq!(
            median_norm(&[share(1, 900), share(1, 900), share(1, 900), share(4, 5)]),
            5,
            "sybils weigh no more"
        );
        assert_eq!(median_norm(&[share(9, 0), share(1, 4), share(1, 6), share(1, 8)]), 6);
    }
}
