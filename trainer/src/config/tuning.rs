//! The settings that suit a run with the sparse codec. `launch/lab/results/learning.md` has the measurements.

use super::{InnerState, OptimizerConfig, OptimizerKind, RampConfig, TrainingConfig};

/// From this many rounds on, a run counts as long.
const LONG_RUN: u64 = 240;

impl TrainingConfig {
    /// Returns the optimizer with the settings that suit the sparse codec, if the optimizer starts afresh in each round.
    /// It has a ramp, and less weight decay than usual, because the outer step multiplies the decay.
    ///
    /// AdamW divides each gradient by its recent size, and a fresh optimizer knows only the gradients of this round. A
    /// token that does not occur in the round has a tiny gradient, which always makes the token less likely. With the
    /// usual eps, AdamW turns that gradient into full steps. So rare tokens drift away, and their drift uses up the bytes
    /// of a contribution. A token of average frequency has a gradient of about `1 / sqrt(tokens_per_step * vocab_size)`.
    /// With an eps of `sqrt(12.5)` times that, rare tokens move in proportion to their gradient. A higher rate makes up
    /// for the smaller steps.
    pub fn best_optimizer(&self, vocab_size: usize) -> OptimizerConfig {
        let mut best = self.optimizer.clone();
        if self.compression.codec().is_sparse() && best.state == InnerState::Reset && best.kind != OptimizerKind::Sgd {
            best.embedding_eps = Some((12.5 / (self.tokens_per_step() as f64 * vocab_size as f64)).sqrt());
            best.embedding_lr_ratio = Some(3.0);
            best.weight_decay = 0.03;
            best.ramp = Some(RampConfig::default());
        }
        best
    }

    /// Returns the first `outer_lr` and `beta` that suit the sparse codec in a run of so many rounds. Without `late`
    /// they never change, so a long run takes smaller steps and remembers longer from the start.
    pub fn best_outer_lr_and_beta(&self, rounds: u64) -> (f64, f64) {
        let compression = &self.compression;
        // The rates with rotation are for sending a sixteenth of the values. Fewer values carry less, and need more.
        let density = compression.k_of(rounds / 2) as f64 / compression.chunk as f64;
        // More values deliver most of an update at once, so the rate must fall below 2, or the model overshoots.
        // Beyond a quarter of the values, further signs add nothing.
        let factor = (16.0 * density.min(0.25)).powf(if 16.0 * density > 1.0 { -0.64 } else { -0.3 });
        let scaled = |rate: f64| (10.0 * rate * factor).round().clamp(10.0, 160.0) / 10.0;
        match (compression.rotate, self.late, rounds >= LONG_RUN) {
            (true, Some(_), _) => (scaled(4.6), 0.5),
            (true, None, false) => (scaled(4.0), 0.6),
            (true, None, true) => (scaled(2.0), 0.85),
            (false, Some(_), _) | (false, None, false) => (3.0, 0.9),
            (false, None, true) => (2.0, 0.95),
        }
    }
}
