//! The settings of one round: those of `run.toml`, with the amendments that have passed before the round, and fitted to
//! the number of members.

use anyhow::{Context, Result};
use coordinatorless::chain::charter::Charter;
use coordinatorless::chain::scale::size_for;
use coordinatorless::config::{RunConfig, TypedSettings};
use coordinatorless::types::Round;
use trainer::aggregate::Filter;
use trainer::codec::{AnyCodec, Slices};
use trainer::config::TrainingConfig;
use trainer::outer_step::{ApplyError, OuterStep};
use trainer::scale::{codec_for, outer_factor};

use crate::run_file::codec_of;
use crate::run_file::scale::{line_bytes, slices_for};
use crate::trainer_config::trainer_of;

/// Everything with which members train, encode, apply and audit one round.
pub struct Settings {
    pub config: RunConfig,
    pub(crate) typed: TypedSettings,
    pub training: TrainingConfig,
    /// The codec of this round.
    pub codec: AnyCodec,
    /// The codecs of pieces and sums, if this round sums by slice.
    pub slices: Option<Slices>,
    /// The number of this round without those of pauses. The outer rate and the codec follow it.
    pub training_round: u64,
    /// The codec that this round would have with few members.
    planned: AnyCodec,
}

impl Settings {
    /// `first` are the settings of `run.toml`.
    ///
    /// # Errors
    /// This program cannot train with the amended settings.
    pub fn of(first: &RunConfig, charter: &Charter, round: Round) -> Result<Self> {
        let config = charter.settings(first, round);
        let is_sliced = charter.slicing(first, round).is_some();
        Self::with_size(config, charter.training_round(round), charter.size(round), is_sliced)
    }

    /// Returns the settings that the first round would have if so many members did all that they may.
    ///
    /// # Errors
    /// This program cannot train the run.
    pub fn with_members(first: &RunConfig, members: u64) -> Result<Self> {
        let scale = first.to_typed().scale;
        let (mut config, added) = (first.clone(), scale.member_batches.saturating_mul(members));
        config.membership.round_batches = config.membership.round_batches.max(added);
        let (size, from) = (size_for(members), scale.slices_from);
        Self::with_size(config, 1, size, from > 0 && size >= size_for(from))
    }

    fn with_size(config: RunConfig, training_round: u64, size: u64, is_sliced: bool) -> Result<Self> {
        let (model, mut training) = trainer_of(&config)?;
        let planned = codec_of(&model, &training)?
            .in_round(&training, training_round)
            .into_owned();
        let typed = config.to_typed();
        let scale = typed.scale;
        let slices = is_sliced.then(|| slices_for(&planned, &scale, size, training_round));
        let slices = slices.map(|slices| slices.context("training.scale.slices does not suit the model"));
        let slices = slices.transpose()?;
        let codec = match (&slices, line_bytes(&scale, &config.timing)) {
            (Some(slices), _) => AnyCodec::Sparse(slices.whole().clone()),
            (None, Some(bytes)) => codec_for(&planned, size, bytes),
            (None, None) => planned.clone(),
        };
        if let AnyCodec::Sparse(smaller) = &codec
            && codec != planned
        {
            let compression = &mut training.compression;
            (compression.k, compression.k_last, compression.k_rounds) = (smaller.k(), None, 0);
        }
        Ok(Self {
            config,
            typed,
            training,
            codec,
            slices,
            training_round,
            planned,
        })
    }

    pub fn filter(&self) -> Filter {
        Filter::of(self.training.rule, self.config.protocol)
    }

    /// Returns the outer step for contributions of so many tokens each.
    ///
    /// # Errors
    /// The outer rate is out of bounds.
    pub fn outer_step(&self, tokens: &[u64]) -> Result<OuterStep, ApplyError> {
        Ok(OuterStep::new(&self.training, self.training_round)?.times(self.outer_factor(tokens)))
    }

    /// Returns the factor on the outer rate for contributions of so many tokens each.
    pub(crate) fn outer_factor(&self, tokens: &[u64]) -> f64 {
        outer_factor(&self.planned, &self.codec, tokens, self.typed.scale.outer_noise)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::path::Path;

    use trainer::codec::Codec;

    use super::*;
    use crate::run_file::RunPlan;

    fn settings(file: &str, members: u64) -> Settings {
        let config = RunPlan::parse(file, &[], Path::new(".")).unwrap().draft().unwrap();
        Settings::with_members(&config, members).unwrap()
    }

    #[test]
    fn a_billion_parameters_fit_a_home_line_with_64_members() {
        let file = "model = \"1b\"\ntokenizer = \"gpt2\"\ntiming.train_secs = 600";
        assert_eq!(settings(file, 4).training.compression.k, 256);
        for members in [8, 16, 32] {
            let traffic = settings(file, members).codec.max_total_bytes() * (members - 1);
            assert!((280_000_000..=300_000_000).contains(&traffic), "{members}: {traffic}");
        }
        let many = settings(file, 64);
        assert_eq!(
            (many.training.compression.k, many.config.membership.round_batches),
            (16, 960)
        );
    }

    #[test]
    fn k_follows_the_time_for_the_exchange_whatever_the_deadline() {
        let k = |more: &str| settings(&format!("model = '135m'\n{more}"), 16).training.compression.k;
        let budget = "training.scale.exchange_secs = 24";
        assert!(k(budget) > k("") && k(budget) == k("timing.train_secs = 120"));
        assert_eq!(k(&format!("{budget}\ntiming.train_secs = 900")), k(budget));
    }

    #[test]
    fn slices_begin_only_where_the_run_file_asks_for_them() {
        let sliced_k = |file: &str, members| {
            let settings = settings(file, members);
            settings.slices.map(|_| settings.training.compression.k)
        };
        let billion = "model = \"1b\"\ntokenizer = \"gpt2\"\ntiming.train_secs = 600";
        let asked = format!("{billion}\ntraining.scale.slices_from = 25");
        let found = [24, 25, 256, 1000].map(|members| sliced_k(&asked, members));
        assert_eq!(found, [None, Some(64), Some(64), Some(16)]);
        assert_eq!(sliced_k(billion, 1000), None);
        assert_eq!(sliced_k("training.scale.slices_from = 1", 1), Some(64));
        for wrong in [
            "compression.algorithm = 'int8'",
            "scale.sum_bytes = 9",
            "scale.slices = 0",
            "scale.sum_k = 2049",
        ] {
            let file = format!("[training]\nscale.slices_from = 1\n{wrong}");
            let error = RunPlan::parse(&file, &[], Path::new(".")).err().unwrap();
            assert!(error.to_string().contains("training.scale"), "{error}");
        }
    }

    #[test]
    fn a_run_file_names_both_k_of_its_slices() {
        let both = |scale: &str, members| {
            let slices = settings(&format!("[training.scale]\nslices_from = 1\n{scale}"), members)
                .slices
                .unwrap();
            assert!(
                slices.pieces()[0].max_total_bytes() <= slices.max_sum_bytes(),
                "{scale}"
            );
            (slices.whole().k(), slices.sums()[0].k())
        };
        assert_eq!(both("", 32), (64, 1024));
        assert_eq!(both("slice_k = 192\nsum_k = 2048", 256), (192, 2048));
        assert_eq!(both("slice_k = 192\nsum_k = 2048", 1024), (48, 2048));
        assert_eq!(both("slice_k = 999", 32), (256, 1024));
        assert_eq!(both("slice_k = 256\nsum_k = 32", 32), (32, 32));
    }

    #[test]
    fn the_outer_step_changes_with_the_members_only_if_the_run_file_leaves_it_open() {
        let is_planned = |file: &str, members: usize| {
            let settings = settings(file, members as u64);
            settings.outer_step(&vec![1024; members]).unwrap() == OuterStep::new(&settings.training, 1).unwrap()
        };
        assert!(is_planned("", 4) && is_planned("training.outer_lr = 4.6", 64));
        assert!(!is_planned("", 5));
    }
}
