//! Chooses the table `[training.scale]` of a new run. A setting follows the number of members unless the run file fixes it.

use anyhow::Result;
use coordinatorless::config::scale::{MAX_SUM_BYTES, ScaleConfig};
use coordinatorless::config::{TimingConfig, is_too_new};
use observer::output::usage;
use toml::Table;
use trainer::codec::{AnyCodec, Codec, Slices};
use trainer::config::{OptimizerConfig, Precision};
use trainer::scale::{SLICES, sliced_k, sum_k};

use super::{LARGE_MODEL, RunPlan};
use crate::trainer_config::{has_fresh_muon, must_take_first_momentum};

/// The upload of a home line, in Mbit/s.
const HOME_LINE: f64 = 20.0;
/// See `launch/lab/results/learning.md`.
const OUTER_NOISE: f64 = 0.6;
/// Long runs of small models gain a little more from three times this share, but short rounds lose by that.
const FIRST_MOMENTUM: f64 = 0.015;
/// The exchange of a round may take this share of `timing.train_secs`, so that members train four fifths of the time.
pub const EXCHANGE_SHARE: f64 = 0.2;
/// A model with so many blocks (8.4M parameters) gets the settings of slices, so that an amendment can turn them on.
const FEWEST_BLOCKS: usize = 32;

/// Returns the bytes that a member may send in a round, if k follows its line.
pub fn line_bytes(scale: &ScaleConfig, timing: &TimingConfig) -> Option<u64> {
    (scale.line_mbit > 0.0).then_some((scale.line_mbit * 125_000.0 * timing.train_secs * EXCHANGE_SHARE) as u64)
}

/// Returns the slices of a round in a run of this size. Their k is the largest at which a piece fits into a shard, up to the
/// `planned` one. Returns `None` if the codec is not sparse, or the model has too few chunks.
pub fn slices_for(planned: &AnyCodec, scale: &ScaleConfig, size: u64, round: u64) -> Option<Slices> {
    let AnyCodec::Sparse(codec) = planned else { return None };
    let most = match scale.line_mbit > 0.0 {
        true => sliced_k(codec.chunk(), size),
        false => sum_k(codec.chunk()),
    };
    let with = |k| {
        Slices::new(
            &codec.with(k, codec.rotation()),
            scale.slices as usize,
            sum_k(codec.chunk()),
            round,
        )
    };
    (1..=most.min(codec.k())).rev().find_map(with)
}

impl RunPlan {
    /// Returns the settings of the run file, and those that suit this run for the rest.
    pub(super) fn best_scale(&self, names_round_batches: bool) -> Result<ScaleConfig> {
        let mut best = ScaleConfig::default();
        if !names_round_batches {
            best.member_batches = self.shared.membership.max_quota;
        }
        let compression = &self.training.compression;
        if compression.codec().is_sparse() && compression.rotate && !self.names("outer_lr") {
            best.outer_noise = OUTER_NOISE;
            if !self.names("compression.k") && !self.names("compression.k_last") {
                best.line_mbit = HOME_LINE;
            }
        }
        if self.suits_first_momentum() {
            best.first_momentum = FIRST_MOMENTUM;
        }
        let best = self.with_given_scale(best)?;
        must_take_first_momentum(&self.training, &best)?;
        self.with_slices(best)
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
        let is_known = !is_too_new("training.scale.first_momentum", self.protocol);
        is_known && is_new && is_small && has_usual_muon && has_usual_exchange && is_exact
    }

    /// Adds the settings for sums by slice that the run file leaves open, and checks those that it names.
    fn with_slices(&self, given: ScaleConfig) -> Result<ScaleConfig> {
        let params = self.architecture().trained_layout(&self.training).total;
        let Ok(codec) = AnyCodec::new(params, &self.training.compression) else {
            return Ok(given);
        };
        let is_asked = given.slices_from > 0 || given.slices > 0;
        let is_large = given.line_mbit > 0.0 && codec.blocks() >= FEWEST_BLOCKS;
        if !is_asked && !is_large {
            return Ok(given);
        }
        let mut best = given;
        best.slices = SLICES.min(params.div_ceil(self.training.compression.chunk)) as u64;
        best = self.with_given_scale(best)?;
        let slices = slices_for(&codec, &best, 1, 1).filter(|slices| slices.max_sum_bytes() <= MAX_SUM_BYTES);
        let Some(slices) = slices else {
            return match is_asked {
                true => Err(usage(
                    "training.scale.slices_from and slices: sums by slice need the sparse codec, and a chunk of the model for each slice; set both to 0, or leave slices out",
                )),
                false => Ok(given),
            };
        };
        best.sum_bytes = slices.max_sum_bytes();
        best = self.with_given_scale(best)?;
        if best.sum_bytes < slices.max_sum_bytes() {
            return Err(usage(format!(
                "training.scale.sum_bytes = {}: a sum of this model may have {} bytes; leave the setting out",
                best.sum_bytes,
                slices.max_sum_bytes()
            )));
        }
        Ok(best)
    }

    /// Returns `scale` with the values that the run file names.
    pub(super) fn with_given_scale(&self, scale: ScaleConfig) -> Result<ScaleConfig> {
        let mut all = Table::try_from(scale)?;
        all.extend(self.given_scale.clone());
        Ok(all.try_into()?)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{parse, refused};

    #[test]
    fn a_setting_follows_the_members_unless_the_run_file_fixes_it() {
        let chosen = |sets: &[&str]| {
            let scale = parse("", sets).unwrap().draft().unwrap().scale();
            (scale.member_batches, scale.line_mbit, scale.outer_noise)
        };
        assert_eq!(chosen(&[]), (15, 20.0, 0.6));
        assert_eq!(chosen(&["training.max_inner_steps=40"]), (40, 20.0, 0.6));
        assert_eq!(chosen(&["membership.round_batches=100"]), (0, 20.0, 0.6));
        assert_eq!(chosen(&["training.compression.k=64"]), (15, 0.0, 0.6));
        assert_eq!(chosen(&["training.outer_lr=3"]), (15, 0.0, 0.0));
        assert_eq!(chosen(&["training.algorithm=diloco"]), (15, 0.0, 0.0));
        let both = ["training.compression.k=64", "training.scale.line_mbit=2.5"];
        assert_eq!(chosen(&both), (15, 2.5, 0.6));
        for (wrong, words) in [
            ("line_mbit=-1", "line_mbit = -1: 0 to 1000000"),
            ("member_batches=1.5", "expected u64 in `member_batches`"),
            ("outer_noise=nan", "outer_noise = NaN: 0 to 4"),
            ("members=9", "expected one of `member_batches`, `line_mbit`"),
        ] {
            let message = refused("", &[&format!("training.scale.{wrong}")]);
            assert!(message.contains(words), "{message}");
        }
    }

    #[test]
    fn a_small_new_model_gets_a_first_momentum_and_other_runs_must_ask_for_it() {
        let share = |sets: &[&str]| parse("", sets).unwrap().draft().unwrap().scale().first_momentum;
        assert_eq!([share(&[]), share(&["model=5m", "training.outer_lr=2"])], [0.015; 2]);
        for other in [
            "protocol=16",
            "model=135m",
            "training.precision=bf16",
            "training.algorithm=diloco",
            "training.optimizer.kind=adamw",
            "training.optimizer.momentum=0.95",
            "training.scale.first_momentum=0",
        ] {
            assert_eq!(share(&[other]), 0.0, "{other}");
        }
        let asked = "training.scale.first_momentum=0.01";
        assert_eq!(share(&[asked, "model=135m"]), 0.01);
        for (wrong, words) in [
            ("protocol=16", "in a run of protocol 16"),
            ("training.optimizer.kind=sgd", "needs training.optimizer.kind"),
            ("training.optimizer.state=carry", "state = \"reset\""),
            ("training.scale.first_momentum=1", "0 to 0.5"),
        ] {
            let message = refused("verification.audit_permille = 0", &[asked, wrong]);
            assert!(
                message.contains("first_momentum") && message.contains(words),
                "{message}"
            );
        }
    }

    #[test]
    fn a_run_fits_its_file_unless_the_file_names_another_scale() {
        let config = parse("", &["training.scale.line_mbit=100"]).unwrap().draft().unwrap();
        let fits = |sets: &[&str]| parse("", sets).unwrap().must_fit(&config).is_ok();
        assert!(fits(&[]) && fits(&["training.scale.line_mbit=100"]));
        assert!(!fits(&["training.scale.line_mbit=20"]));
    }
}
