//! Chooses the table `[training.scale]` of a new run. A setting follows the number of members unless the run file fixes it.

use anyhow::Result;
use coordinatorless::config::scale::ScaleConfig;
use toml::Table;

use super::RunPlan;

/// The upload of a home line, in Mbit/s.
const HOME_LINE: f64 = 20.0;
/// See `launch/lab/results/learning.md`.
const OUTER_NOISE: f64 = 0.6;

impl RunPlan {
    /// Returns the settings of the run file, and those that suit this run for the rest.
    pub(super) fn best_scale(&self, names_round_batches: bool) -> Result<ScaleConfig> {
        let mut best = ScaleConfig::default();
        if !names_round_batches {
            best.member_batches = self.shared.membership.max_quota;
        }
        let compression = &self.training.compression;
        if compression.algorithm == "sparse" && compression.rotate && !self.names("outer_lr") {
            best.outer_noise = OUTER_NOISE;
            if !self.names("compression.k") && !self.names("compression.k_last") {
                best.line_mbit = HOME_LINE;
            }
        }
        self.with_given_scale(best)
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
        for wrong in ["line_mbit=-1", "member_batches=1.5", "outer_noise=nan", "members=9"] {
            let message = refused("", &[&format!("training.scale.{wrong}")]);
            assert!(message.contains("line_mbit is 0 to"), "{message}");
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
