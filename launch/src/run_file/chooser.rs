//! Chooses the settings that a run file leaves open, each after those that it depends on.
//!
//! A setting with a `chosen` clause in its definition gets its value and its reason here. All others keep the default of
//! their definition. `launch/lab/results/learning.md` and `recipes.md` have the measurements.

use anyhow::Result;
use coordinatorless::config::RunConfig;
use coordinatorless::config::scale::MAX_SUM_BYTES;
use coordinatorless::economics::Economics;
use coordinatorless::internal::SAMPLED_VERDICT_ROUNDS;
use observer::output::usage;
use trainer::codec::{AnyCodec, Codec};
use trainer::config::{Algorithm, CodecKind, LateConfig, OptimizerConfig, OptimizerKind, Precision};
use trainer::scale::SLICES;

use super::bounds::audit_bounds;
use super::choices::choose;
use super::scale::slices_for;
use super::{LARGE_MODEL, RunPlan, codec_of};
use crate::trainer_config::{has_fresh_muon, must_be_auditable, must_have_base, must_take_first_momentum};

/// The longest wait for final points that Murmur chooses by itself, in rounds: two weeks, if a round takes a minute.
const MAX_CHOSEN_VESTING: u64 = 20_000;
/// The time for the audit of a noisy round, and the `vesting_rounds` that leave ample room for it.
pub(crate) const LONG_VERDICT_ROUNDS: u64 = 16;
pub(crate) const AMPLE_VESTING: u64 = 200;
/// The rounds over which an auditor spreads a replay: with [`LONG_VERDICT_ROUNDS`], and at most.
pub(crate) const REPLAY_ROUNDS: [u64; 2] = [4, 8];
/// A round is noisy if honest traces may differ by more than this.
const NOISY_BOUND: f64 = 0.1;

/// Returns the rounds over which an auditor may spread a replay. A noisy round needs all its time for further
/// replays, and strangers must be audited before they leave.
pub(crate) fn replay_rounds(config: &RunConfig) -> u64 {
    let audits = &config.verification;
    let has_time = audits.verdict_rounds >= LONG_VERDICT_ROUNDS && audits.trace_bound <= NOISY_BOUND;
    if has_time && !config.to_typed().steering.open {
        // Half of the verdict's rounds are for the replay.
        let [few, many] = REPLAY_ROUNDS;
        many.min(few + (audits.verdict_rounds - LONG_VERDICT_ROUNDS) / 2)
    } else {
        0
    }
}
/// A model with so many blocks (8.4M parameters) gets the settings of slices, so that an amendment can turn them on.
const FEWEST_BLOCKS: usize = 32;

impl RunPlan {
    /// # Errors
    /// Settings do not fit together (exit code 2).
    pub(super) fn choose_settings(&mut self, has_validators: bool) -> Result<()> {
        self.choose_basics();
        self.choose_for_start_model();
        self.model.validate(&self.training).map_err(usage)?;
        must_have_base(&self.training, self.from.is_some() || self.predecessor.is_some())?;
        must_be_auditable(&self.training, self.shared.verification.audit_permille)?;
        self.choose_rounds()?;
        self.choose_scale()?;
        self.choose_slices()?;
        // The rates depend on the size of a round, and the audits depend on the rates.
        self.choose_rates();
        self.choose_costs()?;
        self.choose_audits(has_validators)
    }

    /// Returns whether the run file leaves a setting open.
    pub(crate) fn may_choose(&self, key: &str) -> bool {
        !self.choices.names(key)
    }

    /// Returns whether another release may have chosen another value for this setting of `[training]`. All releases agree on
    /// those of [`Self::choose_basics`], and on the outer rate of dense codecs.
    pub(super) fn is_tuned(&self, key: &str) -> bool {
        match key.trim_start_matches("training.") {
            "compression.algorithm" | "outer_momentum" | "seq_len" | "batch_sequences" => false,
            "outer_lr" if !self.training.compression.codec().is_sparse() => false,
            _ => self.choices.is_chosen(key),
        }
    }

    /// Chooses what the algorithm and a captured model need.
    fn choose_basics(&mut self) {
        if self.training.algorithm == Algorithm::Diloco {
            choose! { self:
                training.compression.algorithm = CodecKind::Dense.name().to_owned(), "DiLoCo sends every value.";
                training.outer_momentum = 0.9, "DiLoCo's authors found it best.";
            }
        }
        if let Some(outline) = self.graph.as_ref().map(|graph| graph.outline()) {
            let batch = self.training.batch_sequences.next_multiple_of(outline.micro_batch);
            choose! { self:
                training.seq_len = outline.seq_len, "The model was captured with this context.";
                training.batch_sequences = batch, "A multiple of the batch with which the model was captured.";
            }
        }
    }

    /// Chooses the optimizer and the schedule of a run with `model.from`.
    pub(crate) fn choose_for_start_model(&mut self) {
        if let Some(tuning) = self.fine_tuning {
            let least = 1800.0 * self.training.seq_len as f64 * self.training.batch_sequences as f64;
            let tokens = (least as u64).clamp(self.training.schedule.total_tokens, 1 << 53);
            choose! { self:
                training.optimizer.kind = OptimizerKind::AdamW, "Most published models were trained with it.";
                training.optimizer.weight_decay = 0.0, "Decay would wear down what the model knows.";
                training.schedule.warmup_tokens = 0, "The first steps of each round are smaller anyway.";
                training.schedule.total_tokens = tokens, "The rate falls over at least 1,800 steps of all members.";
            }
            let why = format!(
                "Follows the batch, the steps, and the size of the model's weights ({:.3}).",
                tuning.rms
            );
            let (lr, why) = match self.training.optimizer.kind {
                OptimizerKind::Sgd => (self.training.optimizer.lr, "Murmur does not tune SGD's rate."),
                _ => (tuning.rate(&self.training), &*why),
            };
            choose! { self: training.optimizer.lr = lr, why; }
        } else if self.from.is_some() {
            let why = "The model's weights look random, so it trains as a new one.";
            choose! { self:
                training.optimizer.kind = self.training.optimizer.kind, why;
                training.optimizer.lr = self.training.optimizer.lr, why;
                training.schedule.warmup_tokens = self.training.schedule.warmup_tokens, why;
                training.schedule.total_tokens = self.training.schedule.total_tokens, why;
            }
        }
    }

    /// Chooses the times and the size of a round.
    fn choose_rounds(&mut self) -> Result<()> {
        let (secs, steps) = (self.shared.timing.train_secs, u64::from(self.training.max_inner_steps));
        choose! { self:
            timing.collect_secs = 1.25 * secs, "A quarter more than train_secs, so that late work still counts.";
            timing.fetch_secs = (0.25 * secs).max(3.0), "A quarter of train_secs, and at least 3.";
            verification.speed_test_secs = if secs < 10.0 { 0.0 } else { (secs / 10.0).min(3.0) },
                "A tenth of train_secs, up to 3. Rounds under 10 s are too short for a test.";
            membership.max_quota = steps, "A member may get all the steps of max_inner_steps.";
        }
        let quota = self.shared.membership.max_quota;
        if quota > steps {
            return Err(usage(format!(
                "membership.max_quota = {quota}: at most training.max_inner_steps = {steps}; leave it out, or raise training.max_inner_steps"
            )));
        }
        // Later choices divide by the size of a round.
        self.shared.membership.check_bounds().map_err(usage)
    }

    /// Lets settings follow the number of members, unless the run file fixes them.
    fn choose_scale(&mut self) -> Result<()> {
        if !self.choices.names("membership.round_batches") {
            let steps = self.shared.membership.max_quota;
            choose! { self: training.scale.member_batches = steps, "Each member adds its steps to a round."; }
        }
        if self.has_free_outer_rate() {
            choose! { self: training.scale.outer_noise = 0.6, "The mean of many updates allows a higher outer rate."; }
            if !self.choices.names("training.compression.k") && !self.choices.names("training.compression.k_last") {
                choose! { self: training.scale.line_mbit = 20.0, "If more members come, k falls to fit a home line."; }
            }
        }
        if self.suits_first_momentum() {
            // Long runs of small models gain a little more from three times this share, but short rounds lose by that.
            choose! { self: training.scale.first_momentum = 0.015, "A small new model learns more with it."; }
        }
        must_take_first_momentum(&self.training, &self.scale)
    }

    /// Returns whether the outer rate may change during the run. One that the run file names holds throughout.
    fn has_free_outer_rate(&self) -> bool {
        let compression = &self.training.compression;
        compression.codec().is_sparse() && compression.rotate && !self.choices.names("training.outer_lr")
    }

    /// Returns whether the run is of the kind in which a first momentum was measured. The bounds of audits in bf16 and TF32
    /// were measured without one. A successor keeps its predecessor's choice.
    fn suits_first_momentum(&self) -> bool {
        let (training, optimizer) = (&self.training, &self.training.optimizer);
        let is_new = self.fine_tuning.is_none() && self.predecessor.is_none() && training.lora.is_none();
        let is_small = self.graph.is_none() && self.model.param_count() < LARGE_MODEL;
        let has_usual_muon = has_fresh_muon(training) && optimizer.momentum <= OptimizerConfig::default().momentum;
        let has_usual_exchange = training.compression.codec().is_sparse() && training.outer_momentum == 0.0;
        let is_exact = training.precision == Precision::Fp32;
        is_new && is_small && has_usual_muon && has_usual_exchange && is_exact
    }

    /// Chooses the settings for sums by slice, and checks those that the run file names.
    fn choose_slices(&mut self) -> Result<()> {
        let params = self.model.trained_layout(&self.training).total;
        let Ok(codec) = AnyCodec::new(params, &self.training.compression) else {
            return Ok(());
        };
        let mut scale = self.scale;
        let half = self.training.compression.chunk as u64 / 2;
        if scale.sum_k > half {
            return Err(usage(format!(
                "training.scale.sum_k = {}: more than half of a chunk's values make a sum no better; use at most {half}",
                scale.sum_k
            )));
        }
        let is_asked = scale.slices_from > 0 || scale.slices > 0;
        let is_large = scale.line_mbit > 0.0 && codec.blocks() >= FEWEST_BLOCKS;
        if !is_asked && !is_large {
            return Ok(());
        }
        if !self.choices.names("training.scale.slices") {
            scale.slices = SLICES.min(params.div_ceil(self.training.compression.chunk)) as u64;
        }
        let bytes = slices_for(&codec, &scale, 1, 1).map(|slices| slices.max_sum_bytes());
        let Some(bytes) = bytes.filter(|bytes| *bytes <= MAX_SUM_BYTES) else {
            return match is_asked {
                true => Err(usage(
                    "training.scale.slices_from and slices: sums by slice need the sparse codec, and a chunk of the model for each slice; set both to 0, or leave slices out",
                )),
                false => Ok(()),
            };
        };
        choose! { self:
            training.scale.slices = scale.slices, "They take effect with slices_from, which an amendment can set.";
            training.scale.sum_bytes = bytes, "The largest sum of a slice.";
        }
        if self.scale.sum_bytes < bytes {
            return Err(usage(format!(
                "training.scale.sum_bytes = {}: a sum of this model may have {bytes} bytes; leave the setting out",
                self.scale.sum_bytes
            )));
        }
        Ok(())
    }

    /// Chooses the outer step, and adapts the optimizer to it.
    fn choose_rates(&mut self) {
        let changes = self.has_free_outer_rate() && !self.choices.names("training.compression.beta");
        choose! { self: training.late = changes.then(LateConfig::default), "Later rounds need smaller outer steps."; }
        let rounds = self.scheduled_tokens().map(|tokens| self.full_rounds(tokens));
        let (sparse_lr, beta) = self.training.best_outer_lr_and_beta(rounds.unwrap_or(u64::MAX));
        let (outer_lr, why) = match (self.training.algorithm, self.training.compression.codec()) {
            (Algorithm::Diloco, _) => (0.7, "DiLoCo's authors found it best."),
            (Algorithm::Sparse, CodecKind::Dense | CodecKind::Int8) => (1.0, "The model moves by the mean update."),
            (Algorithm::Sparse, CodecKind::Sparse) => (sparse_lr, "Updates with fewer values need a higher rate."),
        };
        let best = self.training.best_optimizer(self.model.vocab_size());
        choose! { self:
            training.outer_lr = outer_lr, why;
            training.compression.beta = beta, "The sparse codec keeps this much of what a member has not sent.";
            training.optimizer.embedding_eps = best.embedding_eps, "Keeps rare tokens from drifting away.";
            training.optimizer.embedding_lr_ratio = best.embedding_lr_ratio, "Makes up for the larger eps.";
            training.optimizer.ramp = best.ramp, "The optimizer starts afresh in each round, and must warm up.";
        }
        if self.fine_tuning.is_none() {
            choose! { self: training.optimizer.weight_decay = best.weight_decay, "The outer step multiplies it."; }
        }
    }

    /// Records what a round costs in time, operations and bytes.
    fn choose_costs(&mut self) -> Result<()> {
        let (model, secs) = (self.model.clone(), self.shared.timing.collect_secs.clamp(1.0, 1e6));
        let longest = codec_of(&model, &self.training)?.max_total_bytes();
        choose! { self:
            rewards.nominal_round_secs = secs.ceil() as u64, "As long as collect_secs.";
            rewards.statement_rounds = (3600.0 / secs).ceil() as u64, "Members sign the points about once an hour.";
            rewards.flops_per_token = model.flops_per_token_at(self.training.seq_len), "The model's cost of a token.";
            storage.max_contribution_bytes = longest, "The largest update that the codec can write.";
        }
        Ok(())
    }

    /// Chooses the bounds of audits, their time, and the wait for final points.
    fn choose_audits(&mut self, has_validators: bool) -> Result<()> {
        let samples = self.leaves_with(self.shared.verification.verdict_rounds)?.is_some();
        // A small model is sampled only with later verdicts. It does without them if they would let cheating pay.
        let mut later = self.shared.verification.clone();
        later.verdict_rounds = SAMPLED_VERDICT_ROUNDS;
        // The audits of validators follow other economics, and they fetch every opening, so a sample matters more.
        let objection = Economics::of(&later, &self.shared.rewards, self.assumed).objection();
        let could_sample = self.leaves_with(later.verdict_rounds)?.is_some() && (has_validators || objection.is_none());
        let model = self.model.clone();
        let (steps, vesting) = (self.shared.membership.max_quota, self.shared.rewards.vesting_rounds);
        let (max_distance, trace_bound) =
            audit_bounds(&model.as_audited(&self.training), model.param_count(), steps as f64);
        choose! { self:
            verification.max_distance = max_distance, "Honest updates differ less than this in the run's precision.";
            verification.trace_bound = trace_bound, "Honest traces differ less than this in rounds of this length.";
        }
        // The two days for which points wait with validators may be few rounds.
        let has_room = vesting >= AMPLE_VESTING || (has_validators && vesting >= 4 * LONG_VERDICT_ROUNDS);
        if trace_bound > NOISY_BOUND && steps > 15 && has_room {
            choose! { self: verification.verdict_rounds = LONG_VERDICT_ROUNDS, "An audit of a noisy round may take several replays."; }
        } else if (samples || could_sample) && vesting >= SAMPLED_VERDICT_ROUNDS {
            choose! { self: verification.verdict_rounds = SAMPLED_VERDICT_ROUNDS, "Audits of a sample take longer."; }
        }
        let verification = &mut self.shared.verification;
        // An audit of a sample cannot end in fewer than four rounds.
        if samples && verification.audit_permille > 0 && matches!(verification.verdict_rounds, 2 | 3) {
            tracing::warn!(
                "verification.verdict_rounds = {}: no audit of a model of this size could end in time, so the run uses 4",
                verification.verdict_rounds
            );
            verification.verdict_rounds = 4;
        }
        choose! { self:
            rewards.vesting_rounds = self.safe_vesting().unwrap_or(vesting),
                "It grows with the steps of a round, so that ids that mostly sleep gain nothing.";
        }
        Ok(())
    }

    /// Returns `None` if the wait would be too long, or if wrong audits would then cost honest members too much.
    fn safe_vesting(&self) -> Option<u64> {
        let needed = self.economics().vesting_against_sleepers(self.largest_quota());
        needed.filter(|rounds| *rounds <= MAX_CHOSEN_VESTING)
    }
}

#[cfg(test)]
mod tests;
