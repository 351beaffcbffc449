//! Estimates a run's *token factor*: its tokens, divided by those with which one computer reaches the same loss.
//!
//! The constants are fitted to ten tiny runs (`launch/lab/results/crowds.md`) and to 63 published results,
//! whose sources the same page lists. None of those ran Murmur's algorithm, and none covers fine-tuning.

use trainer::codec::SparseCodec;

/// The likely range of the true factor's excess over 1, as multiples of the estimate's. Give or take 0.1, it holds 51 of the
/// published results, each estimated by a fit without its own paper.
const LIKELY_EXCESS: [f64; 2] = [0.5, 1.5];
/// So many further members double the tokens of a new model with 1B parameters, in a run of the usual length.
const DOUBLING_MEMBERS: f64 = 25.0;
/// The cost of local steps falls with this power of the parameters.
const SIZE_EXPONENT: f64 = 0.05;
/// That cost grows with this power of the run's length. It is the least certain constant.
const LENGTH_EXPONENT: f64 = 0.34;
/// The share of further tokens that a new model needs if a step of all members has the critical batch.
const COST_OF_BATCH: f64 = 0.34;
/// Compression doubles the tokens if a member sends only so many bytes for each parameter during the whole run.
const DOUBLING_BYTES: f64 = 1.3;
/// The share of further tokens for each unit of [`sum_noise`]. Sums have no accumulator, so further rounds do not lower it.
const COST_OF_SUM_NOISE: f64 = 0.2;
/// A trained model has less far to go. This is the ratio of the rounds that a new and a trained model need.
const FINE_TUNING_GAIN: f64 = 200.0 / 30.0;
/// The usual length of a run (arXiv 2203.15556).
pub const TOKENS_PER_PARAMETER: u64 = 20;
/// A new model learns no more in rounds of fewer steps, because the optimizer starts afresh in each.
pub const USEFUL_STEPS: u64 = 10;
/// The bytes for each parameter of an update with a quarter of all signs. Larger updates teach a model no more.
const USEFUL_BYTES: f64 = 0.14;
/// The range of tokens for each parameter that was measured.
const MEASURED_LENGTHS: (f64, f64) = (5.0, 275.0);

/// The figures of a run on which its token factor depends.
#[derive(Clone, Copy, Debug)]
pub struct RunShape {
    pub members: usize,
    /// See [`evenness`].
    pub evenness: f64,
    /// The parameters of the model, including frozen ones.
    pub params: usize,
    pub tokens: u64,
    pub is_fine_tuning: bool,
    /// The tokens of all members in a round.
    pub round_tokens: f64,
    /// The steps of the fastest member in a round.
    pub steps: u64,
    /// The size of an update, for each trained parameter.
    pub bytes_per_param: f64,
    /// See [`sum_noise`]. It is 0 without slices.
    pub sum_noise: f64,
}

impl RunShape {
    pub fn token_factor(&self) -> f64 {
        self.factor_of_local_steps() * self.factor_of_exchange()
    }

    fn factor_of_exchange(&self) -> f64 {
        let compression = DOUBLING_BYTES / self.useful_bytes();
        let sums = COST_OF_SUM_NOISE * self.sum_noise;
        (1.0 + compression) * (1.0 + sums)
    }

    /// Returns the factor of a run whose members exchange whole updates.
    fn factor_of_local_steps(&self) -> f64 {
        let effective_members = (self.members as f64 * self.evenness).max(1.0);
        let crowd = (effective_members - 1.0) / DOUBLING_MEMBERS;
        let smallness = (1e9 / self.params as f64).powf(SIZE_EXPONENT);
        let local_steps = crowd * smallness * self.length().powf(LENGTH_EXPONENT);
        1.0 + local_steps + COST_OF_BATCH * self.batch()
    }

    /// Returns the run's length as a multiple of the usual one. The loss of a model with many tokens for each parameter falls
    /// slowly, so a small gap costs more tokens.
    fn length(&self) -> f64 {
        let (shortest, longest) = MEASURED_LENGTHS;
        (self.tokens as f64 / self.params as f64).clamp(shortest, longest) / TOKENS_PER_PARAMETER as f64
    }

    /// Returns the bytes for each parameter that a member sends during the run, as far as the model gains from them.
    fn useful_bytes(&self) -> f64 {
        let worth_of_round = if self.is_fine_tuning {
            FINE_TUNING_GAIN
        } else {
            (self.steps as f64 / USEFUL_STEPS as f64).min(1.0)
        };
        let rounds = self.tokens as f64 / self.round_tokens;
        worth_of_round * rounds * self.bytes_per_param.min(USEFUL_BYTES)
    }

    /// Returns the tokens in a step of all members, as a multiple of the critical batch (arXiv 2505.13738).
    fn batch(&self) -> f64 {
        let critical = 2048.0 * 0.0471 * (self.tokens as f64).powf(0.462);
        self.round_tokens / self.steps as f64 / critical
    }
}

/// Returns the share of their number for which members count, if equally many do each of these amounts of `work` in a round.
/// It is 1 for equal work. Updates are weighted by their tokens, so the members count as the squared sum of their work over
/// the sum of its squares, as they do for the outer rate.
pub fn evenness(work: impl Iterator<Item = f64>) -> f64 {
    let work = Vec::from_iter(work);
    let squares: f64 = work.iter().map(|one| one * one).sum();
    work.iter().sum::<f64>().powi(2) / squares / work.len() as f64
}

/// Returns the lowest and the highest likely value of an estimated token factor.
pub fn likely_range(token_factor: f64) -> [f64; 2] {
    LIKELY_EXCESS.map(|share| 1.0 + share * (token_factor - 1.0))
}

/// Returns the energy of the error that this codec adds to the sum of a slice, as a share of the sum's own energy. The
/// formula fits Gaussian values.
pub fn sum_noise(codec: &SparseCodec) -> f64 {
    0.12 * codec.chunk() as f64 / codec.k() as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parameters, tokens, members, tokens in a step of all members, and the token factor.
    type Published = (f64, f64, usize, u64, f64);

    /// Runs of MuLoCo (arXiv 2505.23725) against dense Muon, from the tables and figures of
    /// <https://bentherien.github.io/muloco-1/>. A gap in loss is converted to tokens by the slope of the dense runs. Where
    /// the authors show no batch, it is interpolated. Rows that differ only in their factor have other local steps.
    const MULOCO: [Published; 23] = [
        (150e6, 3e9, 16, 527_340, 1.39),
        (416e6, 8.16e9, 16, 1_048_576, 1.43),
        (914e6, 18.12e9, 16, 1_813_809, 1.37),
        (1760e6, 35.23e9, 16, 2_863_778, 1.49),
        (3070e6, 61.4e9, 16, 4_194_303, 1.51),
        (416e6, 8.16e9, 2, 1_048_576, 1.00),
        (416e6, 8.16e9, 4, 1_048_576, 1.05),
        (416e6, 8.16e9, 8, 1_048_576, 1.15),
        (416e6, 8.16e9, 8, 1_048_576, 1.10),
        (416e6, 8.16e9, 8, 1_048_576, 1.28),
        (416e6, 8.16e9, 8, 1_048_576, 1.51),
        (416e6, 8.16e9, 8, 1_048_576, 1.88),
        (3070e6, 61.4e9, 4, 1_048_576, 1.14),
        (3070e6, 61.4e9, 4, 4_194_304, 1.19),
        (3070e6, 61.4e9, 4, 8_388_608, 1.26),
        (3070e6, 61.4e9, 4, 16_777_216, 1.75),
        (3070e6, 61.4e9, 8, 2_097_152, 1.36),
        (3070e6, 61.4e9, 8, 4_194_304, 1.39),
        (3070e6, 61.4e9, 8, 8_388_608, 1.58),
        (3070e6, 61.4e9, 8, 16_777_216, 2.04),
        (3070e6, 61.4e9, 16, 2_097_152, 1.67),
        (3070e6, 61.4e9, 16, 8_388_608, 1.63),
        (3070e6, 61.4e9, 16, 16_777_216, 2.43),
    ];
    /// A run of arXiv 2610.19064, from a third party's notes. Its dense baseline has the same batch.
    const SIXTY_FOUR: Published = (178e6, 3.55e9, 64, 524_288, 3.84);

    fn shape_of((params, tokens, members, step_tokens, _): Published) -> RunShape {
        RunShape {
            members,
            evenness: 1.0,
            params: params as usize,
            tokens: tokens as u64,
            is_fine_tuning: false,
            round_tokens: step_tokens as f64,
            steps: 1,
            bytes_per_param: 4.0,
            sum_noise: 0.0,
        }
    }

    #[test]
    fn the_median_estimate_is_within_15_percent_of_the_published_runs_with_muon() {
        let ratio = |run: Published| shape_of(run).factor_of_local_steps() / run.4;
        let mut ratios = Vec::from(MULOCO.map(ratio));
        ratios.push(ratio(SIXTY_FOUR) / (1.0 + COST_OF_BATCH * shape_of(SIXTY_FOUR).batch()));
        ratios.sort_by(f64::total_cmp);
        let median = ratios[11].midpoint(ratios[12]);
        println!("median {median:.3} of {ratios:.2?}");
        assert!((median - 1.0).abs() < 0.15, "{ratios:.2?}");
        assert!(ratios.iter().all(|ratio| (0.6..1.5).contains(ratio)), "{ratios:.2?}");
    }

    #[test]
    fn the_estimate_is_within_30_percent_of_the_measured_factors() {
        for (members, tokens, steps, measured) in [
            (4, 2_000_000, 15, 1.50),
            (16, 2_000_000, 10, 1.98),
            (64, 2_000_000, 5, 8.12),
            (64, 4_000_000, 10, 6.32),
        ] {
            let shape = RunShape {
                members,
                evenness: 1.0,
                params: 72_500,
                tokens,
                is_fine_tuning: false,
                round_tokens: (128 * steps * members as u64) as f64,
                steps,
                bytes_per_param: 0.1355,
                sum_noise: 0.0,
            };
            assert!((shape.token_factor() / measured - 1.0).abs() < 0.3, "{shape:?}");
        }
    }

    #[test]
    fn slow_members_cost_as_little_as_was_measured() {
        // Returns the tokens of one computer that are worth 48 rounds of members with these steps.
        let worth = |steps: &[f64]| {
            let round_tokens = 16.0 * 128.0 * steps.iter().sum::<f64>();
            let shape = RunShape {
                members: 16 * steps.len(),
                evenness: evenness(steps.iter().copied()),
                params: 35_040,
                tokens: 48 * round_tokens as u64,
                is_fine_tuning: false,
                round_tokens,
                steps: 20,
                bytes_per_param: 0.053,
                sum_noise: 0.24,
            };
            shape.tokens as f64 / shape.token_factor()
        };
        // The measured ratio is 0.96, and these bounds are two standard errors away.
        let ratio = worth(&[20.0, 5.0]) / worth(&[20.0]);
        assert!((0.86..1.07).contains(&ratio), "{ratio}");
    }

    #[test]
    fn members_count_by_their_work() {
        for (work, expected) in [
            (&[7.0][..], 1.0),
            (&[3.0; 4], 1.0),
            (&[3.0, 1.0], 0.8),
            (&[9.0, 0.0], 0.5),
        ] {
            assert_eq!(evenness(work.iter().copied()), expected, "{work:?}");
        }
        let pair = RunShape {
            evenness: 0.3,
            ..shape_of(MULOCO[5])
        };
        assert_eq!(pair.factor_of_local_steps(), 1.0 + COST_OF_BATCH * pair.batch());
    }
}
