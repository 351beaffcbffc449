//! Estimates a run's *token factor*: its tokens, divided by those with which one computer reaches the same loss.
//!
//! The constants are fitted to runs of tiny models. `launch/lab/results/crowds.md` has these runs, and others that test the fit.

use trainer::codec::SparseCodec;

/// The likely range of the true factor's excess over 1, as multiples of the estimate's. Published runs of large models lie
/// at its lower end (MuLoCo).
const LIKELY_EXCESS: [f64; 2] = [0.5, 1.5];
/// Local steps add this share of the tokens, times the root of the members, in a run of the usual length.
const COST_OF_LOCAL_STEPS: f64 = 0.2;
/// Beyond so many members, small models gain hardly any speed. Their factor grows by a further root of the members.
const CROWDED_FROM: f64 = 24.0;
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
        let members = self.members as f64;
        // The loss of a model with many tokens for each parameter falls slowly, so a small gap costs more tokens.
        let (shortest, longest) = MEASURED_LENGTHS;
        let length = (self.tokens as f64 / self.params as f64).clamp(shortest, longest) / TOKENS_PER_PARAMETER as f64;
        let local_steps = COST_OF_LOCAL_STEPS * (members * length).sqrt();
        let batch = self.step_tokens() / self.critical_batch();
        let compression = DOUBLING_BYTES / self.useful_bytes();
        let sums = COST_OF_SUM_NOISE * self.sum_noise;
        (1.0 + local_steps + batch) * (1.0 + compression) * (1.0 + sums) * crowding(self.members)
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

    fn step_tokens(&self) -> f64 {
        self.round_tokens / self.steps as f64
    }

    /// Returns the tokens in a step of all members at which a run needs twice the tokens (arXiv 2505.13738).
    fn critical_batch(&self) -> f64 {
        2048.0 * 0.0471 * (self.tokens as f64).powf(0.462)
    }
}

fn crowding(members: usize) -> f64 {
    (members as f64 / CROWDED_FROM).sqrt().max(1.0)
}

/// Returns the lowest and the highest likely value of an estimated token factor. The lowest is without [`crowding`],
/// which only small models have shown.
pub fn likely_range(token_factor: f64, members: usize) -> [f64; 2] {
    let [least, most] = LIKELY_EXCESS;
    let uncrowded = token_factor / crowding(members);
    [1.0 + least * (uncrowded - 1.0), 1.0 + most * (token_factor - 1.0)]
}

/// Returns the energy of the error that this codec adds to the sum of a slice, as a share of the sum's own energy. The
/// formula fits Gaussian values.
pub fn sum_noise(codec: &SparseCodec) -> f64 {
    0.12 * codec.chunk() as f64 / codec.k() as f64
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
