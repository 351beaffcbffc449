//! The first step from a run file to a run: parses and checks what the user has written. It downloads nothing, and opens
//! no model.

use std::path::PathBuf;

use anyhow::Result;
use observer::output::usage;

use super::choices::{Choices, Source};
use super::inherited::Inherited;
use super::kind_settings::{Kind, KindOptions, must_leave_rules_alone};
use super::seed;
use super::settings::Settings;
use super::stewards::{STEWARDS, Stewards};
use super::table::Given;
use crate::trainer_config::SEED_KEY;

/// A run file with its `--set` options, and with the settings that a successor inherits.
pub(super) struct RunFile {
    pub settings: Settings,
    /// The folder from which the paths in the settings start.
    pub folder: PathBuf,
    /// The settings that are given or inherited.
    pub choices: Choices,
    pub kind: Kind,
    pub stewards: Stewards,
}

impl RunFile {
    /// # Errors
    /// A setting is not valid, or contradicts another (exit code 2).
    pub fn parse(given: Given, options: KindOptions, inherited: Option<&Inherited>) -> Result<Self> {
        let Given { mut table, folder } = given;
        must_leave_rules_alone(&table)?;
        seed::apply_to_weights(&mut table);
        let mut choices = Choices::default();
        choices.read(&table, Source::Given, "The run file or --set names it.");
        if let Some(inherited) = inherited {
            inherited.fill_in(&mut table)?;
            choices.read(&table, Source::Inherited, "The predecessor has it.");
        }

        let mut settings = Settings::of(table)?;
        let kind = Kind::of(&settings, options, inherited.map(|inherited| &inherited.steering))?;
        // Validators follow no stewards.
        if kind.validated.is_some() && choices.disinherit(STEWARDS) {
            settings.stewards.clear();
        }
        if kind.is_open && choices.disinherit(SEED_KEY) {
            settings.seed = None;
        }
        if kind.is_open && settings.seed.is_some() {
            return Err(usage(
                "seed: in an open run, a stranger could be paid for results that it has kept from another run with this seed. Leave out `seed`, or seed only the weights with training.init_seed",
            ));
        }
        let stewards = Stewards::of(&settings, inherited.map_or(&[], |inherited| &inherited.members))?;
        Ok(Self {
            settings,
            folder,
            choices,
            kind,
            stewards,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::tests::refused;
    use super::*;

    #[test]
    fn a_run_file_is_parsed_without_its_model_and_its_tokenizer() {
        let text = "model.from = 'absent'\ntokenizer = 'absent.json'\n";
        let given = Given::read(text, Path::new("/runs")).unwrap();
        let file = RunFile::parse(given, KindOptions::default(), None).unwrap();
        assert_eq!(file.settings.model.from.as_deref(), Some("absent"));
        assert!(refused(text, &[]).contains("absent"));
    }

    #[test]
    fn a_wrong_setting_is_reported_before_the_model_is_looked_for() {
        for (set, words) in [
            ("timing.tarin_secs=5", "tarin_secs"),
            ("rewards.vesting_rounds=soon", "rewards.vesting_rounds"),
            ("training.scale.slices=many", "training.scale.slices"),
            ("held_out_permille=0", "1 to 500"),
            ("economics.cost_share=2", "cost_share"),
            ("steward_wait_secs=-1", "expected a time"),
            ("text=[]", "at least one"),
        ] {
            let message = refused("model.from = 'absent'", &[set]);
            assert!(message.contains(words), "{set}: {message}");
        }
    }
}
