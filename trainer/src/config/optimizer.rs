//! The settings of the inner steps' optimizer, and the schedule of its learning rate.

use serde::{Deserialize, Serialize};

use super::setting::{is_default, positive, settings};
use super::{ConfigError, RampConfig};

/// The optimizer of the inner steps: the ordinary training steps that a peer takes within a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OptimizerKind {
    /// Momentum with orthogonalised updates for the matrices of the decoder blocks, AdamW for all other parameters.
    Muon,
    AdamW,
    /// Stochastic gradient descent with momentum.
    Sgd,
}

/// The optimizer's state at the start of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum InnerState {
    /// Zeros. A round then depends only on what all peers know, so others can repeat it to check it.
    #[default]
    Reset,
    /// The state with which the peer ended the last round in which its work was counted. Only the peer itself has it,
    /// so others cannot repeat its rounds to check them.
    Carry,
}

settings! {
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    pub struct OptimizerConfig in "training.optimizer" {
        /// Members take their steps with the optimizer `muon`, `adamw` or `sgd`. Muon trains the matrices of the
        /// blocks, and leaves all other parameters to AdamW.
        // Muon learns more per round than AdamW if the optimizer's state is reset each round.
        pub kind: OptimizerKind = OptimizerKind::Muon, chosen "`muon`; `adamw` for a trained model";
        /// The learning rate reaches this peak after the warm-up.
        // The same rates suit Muon and AdamW, because Muon's update is multiplied by `0.2 * sqrt(max(rows, columns))`. It
        // then has the root mean square of an AdamW step (Moonlight, arXiv 2502.16982, section 2.2). The default is
        // cautious: the demo's small model learns more with 8e-3.
        pub lr: f64 = 3e-3, within positive(1.0), fix "3e-3 suits small models",
            chosen "0.003; for a trained model, it follows the size of the weights", amended Followed;
        /// Each step shrinks the parameters by this share times the learning rate. Norms and biases do not shrink.
        // SGD adds the decay to the gradient instead, as in PyTorch.
        pub weight_decay: f64 = 0.1, within 0.0..=1.0, chosen "usually 0.03; 0 for a trained model", amended Followed;
        /// AdamW keeps this share of its mean gradient in each step.
        pub beta1: f64 = 0.9, within 0.0..1.0, amended Followed;
        /// AdamW keeps this share of its mean squared gradient in each step.
        // 0.95 forgets fast enough for rounds of tens of steps.
        pub beta2: f64 = 0.95, within 0.0..1.0, amended Followed;
        /// Muon and SGD keep this share of their momentum in each step. Short rounds need less than the common 0.95.
        // Muon's is Nesterov momentum. `launch/lab/results/learning.md` gives the reason.
        pub momentum: f64 = 0.8, within 0.0..1.0, amended Followed;
        /// AdamW adds this number to the gradient's recent size, by which it divides.
        pub eps: f64 = 1e-8, within positive(1e-2), amended Followed;
        /// The embeddings and the output head use this value instead of `eps`. A large one keeps rare tokens from
        /// drifting.
        #[serde(skip_serializing_if = "is_default")]
        pub embedding_eps: Option<f64> = None, within positive(16.0),
            chosen "usually √(12.5 / (tokens of a step × `vocab_size`))", amended Followed;
        /// AdamW multiplies the learning rate of the embeddings and the output head by this factor.
        // A stored run without it has the factor 1.
        #[serde(skip_serializing_if = "is_default")]
        pub embedding_lr_ratio: Option<f64> = None, within 0.0..=16.0, chosen "usually 3", amended Followed;
        /// This table shapes the learning rate within each round. The rate starts at the share `first`, and rises to
        /// its full value within `steps` steps. The round's last step is `last` times as large.
        // Without it, all steps of a round have the same rate.
        #[serde(skip_serializing_if = "is_default")]
        pub ramp: Option<RampConfig> = None, chosen "usually `{ first = 0.4, steps = 14, last = 3 }`", amended Followed;
        /// With `reset`, the optimizer starts afresh in each round, so that an auditor can repeat the round. With
        /// `carry`, it keeps its state, and the run must do without audits.
        #[serde(skip_serializing_if = "is_default")]
        pub state: InnerState = InnerState::Reset;
    }
}

impl OptimizerConfig {
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.check_bounds()?;
        self.ramp.as_ref().map_or(Ok(()), RampConfig::check_bounds)
    }
}

/// The course of the learning rate after the warm-up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ScheduleShape {
    /// Falls from the peak to `min_ratio` along half a cosine (SGDR, arXiv 1608.03983).
    #[default]
    Cosine,
    /// Warm-up, stable, decay: keeps the peak rate, then falls linearly to `min_ratio` over the last `decay_tokens`
    /// (MiniCPM, arXiv 2404.06395).
    Wsd,
    /// Keeps the peak rate until the end of the run. `total_tokens` and `min_ratio` are ignored.
    Constant,
}

settings! {
    /// The learning rate as a function of the number of tokens on which all peers together have trained. So a peer that
    /// joins late uses the same rate as all others.
    ///
    /// The default is the schedule of the demo: thirty rounds of 61,440 tokens (60 batches of 8 sequences with 128 tokens
    /// each). The first round is the warm-up.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    pub struct ScheduleConfig in "training.schedule" {
        /// After the warm-up, `cosine` lowers the learning rate until `total_tokens`. `wsd` keeps the peak rate, and
        /// lowers it only during the last `decay_tokens`. `constant` never lowers it.
        #[serde(skip_serializing_if = "is_default")]
        pub shape: ScheduleShape = ScheduleShape::Cosine, amended Followed;
        /// With `wsd`, the learning rate falls evenly during this many tokens before `total_tokens`.
        #[serde(skip_serializing_if = "is_default")]
        pub decay_tokens: u64 = 0,
            must match shape {
                // The error then names the warm-up.
                ScheduleShape::Wsd if warmup_tokens > total_tokens => true,
                ScheduleShape::Wsd => (1..=total_tokens.saturating_sub(warmup_tokens)).contains(&decay_tokens),
                ScheduleShape::Cosine | ScheduleShape::Constant => decay_tokens == 0,
            } => "1 to total_tokens - warmup_tokens with wsd, else 0",
            fix "with shape = \"wsd\", a tenth to a fifth of the run is usual", amended Followed;
        /// The learning rate rises evenly to its peak during this many tokens at the start.
        pub warmup_tokens: u64 = 61_440,
            must total_tokens == 0 || warmup_tokens <= total_tokens => format!("0 to total_tokens ({total_tokens})"),
            fix "shorten the warm-up", chosen "61440; 0 for a trained model", amended Followed;
        /// The learning rate is lowest when all members together have trained on this many tokens. If the run file
        /// names the setting, the run also ends there.
        // Within the bounds, an `f64` holds every whole number.
        pub total_tokens: u64 = 1_843_200, within 1..=1 << 53, fix "give the run's tokens",
            chosen "1843200; for a trained model, at least 1,800 steps", amended Followed;
        /// The learning rate falls to this share of its peak.
        pub min_ratio: f64 = 0.1, within 0.0..=1.0, amended Followed;
    }
}

impl ScheduleConfig {
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.check_bounds()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_the_length_that_the_others_depend_on() {
        for (total_tokens, field) in [(0, "total_tokens"), (1000, "warmup_tokens")] {
            let schedule = ScheduleConfig {
                shape: ScheduleShape::Wsd,
                decay_tokens: 100,
                total_tokens,
                ..ScheduleConfig::default()
            };
            assert_eq!(
                schedule.validate().unwrap_err().field,
                format!("training.schedule.{field}")
            );
        }
    }

    #[test]
    fn only_a_last_decay_takes_tokens() {
        let with = |shape, decay_tokens| ScheduleConfig {
            shape,
            decay_tokens,
            ..ScheduleConfig::default()
        };
        with(ScheduleShape::Wsd, 200_000).validate().unwrap();
        with(ScheduleShape::Constant, 0).validate().unwrap();
        for wrong in [
            with(ScheduleShape::Wsd, 0),
            with(ScheduleShape::Wsd, 1_800_000),
            with(ScheduleShape::Cosine, 5),
        ] {
            assert_eq!(wrong.validate().unwrap_err().field, "training.schedule.decay_tokens");
        }
    }
}
