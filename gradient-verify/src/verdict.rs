//! Compares a member's training round with an auditor's repetition of that round (the *replay*), and turns the
//! difference into a verdict.
//!
//! **Distance.** A pseudo-gradient is the model's parameters before a round minus those after it. The measure is the
//! relative L2 distance `||claim - replay|| / ||replay||` between the pseudo-gradient that the member claims and the
//! replayed one. Cosine similarity is too weak: it accepts a scaled gradient, and a round with a tenth of its work left
//! out. A distance up to the run's bound, 1e-2 in fp32, never counts against a member. [`crate::noise`] judges the rest.
//!
//! **Floor.** A pseudo-gradient is a difference of `f32` parameters, so it contains their rounding errors. If it is
//! shorter than [`NOISE_FLOOR`] times the model's parameters (as vectors), it may consist of such errors alone.
//! Distances are then divided by that floor instead of the length of the replayed pseudo-gradient. The floor depends on
//! the agreed model, never on what the member sent.
//!
//! **Selection.** The codec turns a pseudo-gradient `d` into the bytes that a member sends. First it adds the
//! accumulator `e` (what the member has learned but not sent yet), which fades by the factor `beta` each round: `a =
//! beta * e + d`. In each chunk of `a`, 4096 values by default, it selects the largest values, and sends their signs
//! and one scale, which is their mean magnitude. The new accumulator `e' = fl(a - sent)` keeps the rest, rounded to
//! `f32` by `fl`. So the member's own bytes give `a` as `e' + sent`, except for that rounding. Its largest error is
//! known for each value, and the auditor allows for it. If the codec rotates chunks, all this holds for rotated values.
//!
//! The auditor checks three rules: in `a`, no value that the member left out is larger than one that it sent; each
//! value has the sign that it has in `a`; the scale is the mean magnitude, within [`SCALE_SLACK`]. Without these rules,
//! a member could send noise and subtract it from its accumulator, and the distance would not show it.

use coordinatorless::chain::audits::AuditTask;
use coordinatorless::types::{Finding, Slot, Trace, Verdict};
use trainer::codec::{ACCUMULATOR_LEAF, Rotation, scale_value};

/// The smallest length by which distances are divided, relative to the length of the model's parameters as a vector:
/// `2^-16`, which is 256 times the largest relative rounding error of `f32`.
pub const NOISE_FLOOR: f64 = 1.0 / 65_536.0;

/// The largest relative difference allowed between a chunk's scale (the one magnitude sent for all its values) and the
/// mean magnitude of these values. Scales come from a table with steps of 9.05%, so the nearest scale is within 4.5%.
/// The smallest scales are rounded more coarsely and lie within 7%.
pub const SCALE_SLACK: f64 = 0.08;

/// The relative rounding error of one `f32` subtraction, doubled for safety.
const ROUNDING: f64 = 1.0 / (1u64 << 23) as f64;

/// The smallest positive `f32`, `2^-149`. Added to the bound on the rounding error, so that the bound is never zero.
const SMALLEST: f64 = f32::MIN_POSITIVE as f64 * ROUNDING;

/// The distance between two pseudo-gradients.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Distance {
    /// `||claim - replay|| / ||replay||`, where the divisor is at least [`NOISE_FLOOR`] times the length of the model's
    /// parameters. Finite and not negative.
    pub relative: f64,
    /// `||claim|| / ||replay||`, where the divisor has the same lower limit as in `relative`.
    pub norm_ratio: f64,
}

/// Sums of squares over all parameters. Each chunk is summed on its own first, so that the totals of models with
/// billions of parameters keep their precision.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sums {
    difference: f64,
    claim: f64,
    replay: f64,
    params: f64,
}

impl Sums {
    /// Adds one chunk. All three slices have the same length. `claim` is `f64`, because each of its values is a sum of
    /// `f32` values.
    pub fn add(&mut self, claim: &[f64], replay: &[f32], params: &[f32]) {
        let mut chunk = Self::default();
        for ((claim, replay), param) in claim.iter().zip(replay).zip(params) {
            let (replay, param) = (f64::from(*replay), f64::from(*param));
            chunk.difference += (claim - replay).powi(2);
            chunk.claim += claim.powi(2);
            chunk.replay += replay.powi(2);
            chunk.params += param.powi(2);
        }
        self.difference += chunk.difference;
        self.claim += chunk.claim;
        self.replay += chunk.replay;
        self.params += chunk.params;
    }

    /// Returns the distance over all chunks. If the divisor is zero, two zero vectors are equal and all others are
    /// `f64::MAX` apart.
    #[must_use]
    pub fn distance(&self) -> Distance {
        let length = self.replay.sqrt().max(NOISE_FLOOR * self.params.sqrt());
        let relative = |squares: f64, of_nothing: f64| match (squares > 0.0, length > 0.0) {
            (_, true) => squares.sqrt() / length,
            (true, false) => f64::MAX,
            (false, false) => of_nothing,
        };
        Distance {
            relative: relative(self.difference, 0.0),
            norm_ratio: relative(self.claim, 1.0),
        }
    }
}

/// Returns [`Distance::relative`] of two pseudo-gradients. `params` are the parameters before the round.
#[must_use]
pub fn distance(claim: &[f32], replay: &[f32], params: &[f32]) -> f64 {
    let mut sums = Sums::default();
    let chunks = [claim, replay, params].map(|all| all.chunks(ACCUMULATOR_LEAF));
    let [claims, replays, params] = chunks;
    for ((claim, replay), params) in claims.zip(replays).zip(params) {
        sums.add(
            &claim.iter().copied().map(f64::from).collect::<Vec<_>>(),
            replay,
            params,
        );
    }
    sums.distance().relative
}

/// Checks that the member sent the values that the codec selects, chunk by chunk. The buffer is reused for each chunk.
#[derive(Debug, Default)]
pub struct Selection {
    magnitudes: Vec<f64>,
}

impl Selection {
    /// Returns whether the codec would send `sent` for the sum `kept + sent`, with at most `k` values. `sent` is one
    /// chunk of decoded values, with zeros at the positions that were not sent. `kept` is the same chunk of the new
    /// accumulator. All values are finite. The strict decoder has already checked that all values sent have one
    /// magnitude and that their number is right.
    ///
    /// The codec selects among rotated values, so this function rotates `kept`.
    pub fn follows(&mut self, kept: &mut [f32], sent: &[f32], k: usize, rotation: &Rotation) -> bool {
        rotation.forward(kept);
        let slack = rotation.rounding(kept);
        if !slack.is_finite() {
            return false;
        }
        let scale = sent.iter().fold(0.0, |scale: f32, sent| scale.max(sent.abs()));
        if scale == 0.0 {
            return self.may_be_empty(kept, k, slack);
        }
        let Some(ranks) = Ranks::of(kept, sent, slack) else {
            return false;
        };
        let (mean, error) = (ranks.sum / ranks.count, ranks.rounding / ranks.count);
        let low = f64::from(scale) * (1.0 - SCALE_SLACK);
        let high = f64::from(scale) * (1.0 + SCALE_SLACK);
        // Larger means are sent with the largest scale, too, so there the mean has no upper limit.
        let largest = scale >= scale_value(u8::MAX);
        ranks.in_order() && mean + error >= low && (largest || mean - error <= high)
    }

    /// Returns whether the codec may send nothing for this chunk: the mean magnitude of its `k` largest values is at
    /// most the smallest scale that can be sent.
    fn may_be_empty(&mut self, kept: &[f32], k: usize, slack: f64) -> bool {
        let k = k.min(kept.len());
        if k == 0 {
            return true;
        }
        self.magnitudes.clear();
        self.magnitudes.extend(kept.iter().map(|kept| f64::from(kept.abs())));
        self.magnitudes.select_nth_unstable_by(k - 1, |a, b| b.total_cmp(a));
        self.magnitudes[..k].iter().sum::<f64>() / k as f64 <= f64::from(scale_value(1)) + slack
    }
}

/// The magnitudes in one chunk of the codec's input, which is `kept + sent`: those of the values that were sent, and
/// the largest of the others.
struct Ranks {
    smallest_sent: f64,
    largest_kept: f64,
    /// Number of values sent.
    count: f64,
    /// Sum of the magnitudes of the values sent.
    sum: f64,
    /// The largest rounding error that `sum` can have.
    rounding: f64,
}

impl Ranks {
    /// Returns the magnitudes of `kept + sent`, or `None` if a value was sent with the wrong sign. Each value of
    /// `kept` may be off by `slack`.
    fn of(kept: &[f32], sent: &[f32], slack: f64) -> Option<Self> {
        let mut ranks = Self {
            smallest_sent: f64::INFINITY,
            largest_kept: 0.0,
            count: 0.0,
            sum: 0.0,
            rounding: 0.0,
        };
        for (kept, sent) in kept.iter().zip(sent) {
            let (kept, sent) = (f64::from(*kept), f64::from(*sent));
            let value = kept + sent;
            if sent == 0.0 {
                ranks.largest_kept = ranks.largest_kept.max(value.abs() - slack);
                continue;
            }
            let error = kept.abs() * ROUNDING + SMALLEST + slack;
            if value * sent.signum() < -error {
                return None;
            }
            ranks.smallest_sent = ranks.smallest_sent.min(value.abs() + error);
            ranks.count += 1.0;
            ranks.sum += value.abs();
            ranks.rounding += error;
        }
        Some(ranks)
    }

    fn in_order(&self) -> bool {
        self.smallest_sent >= self.largest_kept
    }
}

/// The result of replaying a member's round.
#[derive(Clone, Debug, PartialEq)]
pub struct Replay {
    /// Relative L2 distance between the claimed and the replayed pseudo-gradient. Finite.
    pub distance: f64,
    /// Length of the claimed pseudo-gradient relative to the replayed one.
    pub norm_ratio: f64,
    /// Whether training, encoding and accumulator were reproduced bit for bit.
    pub exact: bool,
    /// Whether the member sent the values that the codec selects.
    pub selection_ok: bool,
    /// Number of training steps replayed: as many as the member's commit claims.
    pub steps: u32,
    /// The loss and gradient norm of each replayed step. The auditor sends the member a hash of this trace before the
    /// member shows its own. This proves that the auditor did the work (`coordinatorless::chain::trace_proof`).
    pub trace: Trace,
}

/// Returns [`Finding::Match`] if the distance is within `bound` and the member sent the values that the codec selects.
/// Distance and bound are compared in billionths, the unit of the verdict. Rounding alone can exceed any bound in a long
/// round, so peers accuse only after [`examine`](crate::AuditedRound::examine).
#[must_use]
pub fn judge(replay: &Replay, bound: f64) -> Finding {
    if replay.selection_ok && nanos(replay.distance) <= nanos(bound) {
        Finding::Match
    } else {
        Finding::Mismatch
    }
}

/// Returns the verdict on a round that was replayed.
#[must_use]
pub fn verdict(order: &AuditTask, replay: &Replay, bound: f64) -> Verdict {
    about(order, judge(replay, bound), nanos(replay.distance))
}

/// Returns the verdict on a commit that is wrong whatever a replay gives ([`crate::ReplayError::blames_member`]): a
/// mismatch with the largest distance.
#[must_use]
pub fn malformed(order: &AuditTask) -> Verdict {
    about(order, Finding::Mismatch, u64::MAX)
}

pub(crate) fn about(order: &AuditTask, finding: Finding, distance_nanos: u64) -> Verdict {
    let contribution = &order.contribution;
    Verdict {
        slot: Slot {
            view: 0,
            ..contribution.commit.slot
        },
        member: contribution.member,
        draw: order.draw,
        selection: order.selection.clone(),
        finding,
        distance_nanos,
        replay_proof: None,
    }
}

/// Converts a distance to billionths. Distances that are too large, or not a number, give `u64::MAX`.
pub(crate) fn nanos(value: f64) -> u64 {
    if value.is_nan() {
        u64::MAX
    } else {
        (value * 1e9).round() as u64
    }
}

/// Returns the outcome as one sentence: the member, its claim, the replay's result, and the conclusion.
#[must_use]
pub fn explain(order: &AuditTask, replay: &Replay, bound: f64) -> String {
    let (member, round) = (order.contribution.member.short(), order.work.round);
    let steps = match replay.steps {
        1 => "1 step".to_owned(),
        steps => format!("{steps} steps"),
    };
    let claimed = format!("peer {member} claimed {steps} in round {round}; ");
    if replay.exact {
        return format!("{claimed}replaying them gives the same bits: it did the work it claimed");
    }
    let differs = format!(
        "replaying them gives a pseudo-gradient that differs by {} (allowed: {})",
        percent(replay.distance),
        percent(bound)
    );
    let follows = match (nanos(replay.distance) <= nanos(bound), replay.selection_ok) {
        (true, true) => "it did the work it claimed",
        (true, false) => "it did the work, but what it sent is not what that work gives",
        (false, _) => "it did not do the work it claimed",
    };
    format!("{claimed}{differs}: {follows}")
}

/// Formats a share in percent with three significant digits, so that a distance just above the bound does not read as
/// the bound.
pub(crate) fn percent(share: f64) -> String {
    let percent = share * 100.0;
    if percent >= 1e6 {
        return "more than a million %".to_owned();
    }
    let digits = match percent {
        p if p >= 99.95 || p <= 0.0 => 0,
        p => (2 - p.log10().floor() as i32).clamp(0, 9) as usize,
    };
    let text = format!("{percent:.digits$}");
    let text = if digits > 0 {
        text.trim_end_matches('0').trim_end_matches('.')
    } else {
        &text
    };
    format!("{text}%")
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use trainer::codec::{Codec, SparseCodec};

    use super::*;

    const CHUNK: usize = 128;
    const K: usize = 16;

    /// Encodes `sum` and returns the values kept and the values sent.
    fn encoded(sum: &[f32]) -> (Vec<f32>, Vec<f32>) {
        let codec = SparseCodec::new(sum.len(), CHUNK, K, 0.5).unwrap();
        let encoded = codec.encode(&vec![0.0; sum.len()], sum).unwrap();
        (encoded.accumulator, codec.decode(&encoded.shards).unwrap().to_dense())
    }

    fn follows(kept: &[f32], sent: &[f32]) -> bool {
        let mut selection = Selection::default();
        let mut chunks = kept.chunks(CHUNK).zip(sent.chunks(CHUNK));
        chunks.all(|(kept, sent)| selection.follows(&mut kept.to_vec(), sent, K, &Rotation::default()))
    }

    /// Returns pseudo-random values in `-1..1`.
    fn noise(seed: u64, count: usize) -> Vec<f32> {
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
        let mut next = || {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            (state >> 40) as f32 / (1u32 << 23) as f32 - 1.0
        };
        (0..count).map(|_| next()).collect()
    }

    #[test]
    fn every_selection_of_the_codec_passes() {
        for seed in 0..400 {
            // Depending on the seed, the last chunk has fewer than `K` values, all values are too small or too large
            // for the codec's scales, or some values are equal or zero.
            let octaves = (seed % 70) as i32 - 40;
            let tail = 1 + (seed % 9) as i32;
            let sum: Vec<f32> = noise(seed, 3 * CHUNK + (seed as usize % 40))
                .iter()
                .map(|x| x.signum() * x.abs().powi(tail) * 2f32.powi(octaves))
                .map(|x| if seed % 3 == 0 { (x * 4.0).round() / 4.0 } else { x })
                .collect();
            let (kept, sent) = encoded(&sum);
            assert!(follows(&kept, &sent), "seed {seed}");
        }
    }

    #[test]
    fn a_huge_value_among_tiny_ones_accuses_nobody() {
        // The giant value makes the chunk's scale far larger than the other values that are sent. Subtracting that
        // scale from these values destroys their last bits.
        let mut sum = noise(5, CHUNK);
        sum.iter_mut().for_each(|x| *x *= 1e-7);
        for giant in [1.0, 100.0, 1e9, -1e30] {
            sum[77] = giant;
            let (kept, sent) = encoded(&sum);
            assert!(follows(&kept, &sent), "{giant}");
        }
    }

    /// Returns one chunk of the codec's input, the values that an honest member sends for it, the index of a value that
    /// is sent, and the index of a value that is not.
    fn honest() -> (Vec<f32>, Vec<f32>, usize, usize) {
        let sum = noise(9, CHUNK);
        let (_, sent) = encoded(&sum);
        let chosen = sent.iter().position(|sent| *sent != 0.0).unwrap();
        let left = sent.iter().position(|sent| *sent == 0.0).unwrap();
        (sum, sent, chosen, left)
    }

    /// Returns the accumulator with which a member hides that `sent` is false: together they still give `sum`, so the
    /// distance stays zero.
    fn kept(sum: &[f32], sent: &[f32]) -> Vec<f32> {
        sum.iter().zip(sent).map(|(sum, sent)| sum - sent).collect()
    }

    #[test]
    fn other_indices_are_refused() {
        let (sum, mut sent, chosen, left) = honest();
        assert!(follows(&kept(&sum, &sent), &sent));
        sent.swap(chosen, left);
        assert!(!follows(&kept(&sum, &sent), &sent));
    }

    #[test]
    fn a_flipped_sign_is_refused() {
        let (sum, mut sent, chosen, _) = honest();
        sent[chosen] = -sent[chosen];
        assert!(!follows(&kept(&sum, &sent), &sent));
    }

    #[test]
    fn another_scale_is_refused() {
        let (sum, honest, ..) = honest();
        for factor in [0.1, 0.8, 1.2, 50.0] {
            let sent: Vec<f32> = honest.iter().map(|sent| sent * factor).collect();
            assert!(!follows(&kept(&sum, &sent), &sent), "{factor}");
        }
    }

    #[test]
    fn sending_nothing_is_accepted_only_for_zeros() {
        let silence = [0.0; CHUNK];
        assert!(follows(&silence, &silence));
        assert!(!follows(&noise(3, CHUNK), &silence));
    }

    fn distance(claim: &[f64], replay: &[f32], params: &[f32]) -> Distance {
        let mut sums = Sums::default();
        for i in 0..claim.len() {
            sums.add(&claim[i..=i], &replay[i..=i], &params[i..=i]);
        }
        sums.distance()
    }

    #[test]
    fn the_distance_is_relative_to_the_replay() {
        let found = distance(&[3.6, 4.8], &[3.0, 4.0], &[1.0, 1.0]);
        assert!(
            (found.relative - 0.2).abs() < 1e-12 && (found.norm_ratio - 1.2).abs() < 1e-12,
            "{found:?}"
        );
    }

    #[test]
    fn rounding_accuses_nobody_after_a_round_without_movement() {
        let found = distance(&[1e-8, -1e-8], &[0.0, 0.0], &[1.0, 1.0]);
        assert!(found.relative < 1e-3, "{found:?}");
        let found = distance(&[0.1, 0.1], &[0.0, 0.0], &[1.0, 1.0]);
        assert!(found.relative > 1e3, "{found:?}");
    }

    #[test]
    fn zero_equals_zero_and_is_far_from_everything_else() {
        let nothing = Distance {
            relative: 0.0,
            norm_ratio: 1.0,
        };
        assert_eq!(distance(&[0.0], &[0.0], &[0.0]), nothing);
        assert_eq!(distance(&[1e-30], &[0.0], &[0.0]).relative, f64::MAX);
    }

    fn replay(distance: f64, selection_ok: bool) -> Replay {
        Replay {
            distance,
            norm_ratio: 1.0,
            exact: false,
            selection_ok,
            steps: 16,
            trace: Trace::default(),
        }
    }

    #[test]
    fn a_distance_up_to_the_bound_is_a_match() {
        assert_eq!(judge(&replay(0.02, true), 0.02), Finding::Match);
        assert_eq!(judge(&replay(0.020_000_002, true), 0.02), Finding::Mismatch);
        assert_eq!(judge(&replay(0.0, false), 0.02), Finding::Mismatch);
        assert_eq!(judge(&replay(f64::MAX, true), 0.02), Finding::Mismatch);
        assert_eq!(judge(&replay(f64::NAN, true), 0.02), Finding::Mismatch);
    }

    #[test]
    fn conversion_to_billionths_saturates() {
        assert_eq!(nanos(0.02), 20_000_000);
        assert_eq!(nanos(f64::MAX), u64::MAX);
        assert_eq!(nanos(f64::NAN), u64::MAX);
    }

    #[test]
    fn percentages_keep_three_digits() {
        let shares = [0.0, 2e-7, 0.02, 0.0201, 0.713_29, 0.9999, 1.4, 21.0, 1e300];
        let texts: Vec<String> = shares.iter().map(|share| percent(*share)).collect();
        let expected = [
            "0%",
            "0.00002%",
            "2%",
            "2.01%",
            "71.3%",
            "100%",
            "140%",
            "2100%",
            "more than a million %",
        ];
        assert_eq!(texts, expected);
    }
}
