//! The two kinds of run: among friends, the members that are online decide; with validators, a few named members decide.
//!
//! Both kinds can be private. An open run always has validators.

use anyhow::Result;
use coordinatorless::config::{QuorumLoss, RunConfig};
use observer::output::usage;

use super::RunPlan;
use super::choices::choose;
use super::kind_settings::Kind;

const AMONG_FRIENDS: &str = "This is a run among friends: you trust everybody who can join. The members that are online decide everything, so one that is alone can take the run. To admit strangers, add --open.";
const AMONG_GUESTS: &str = "This is a private run among friends: you trust everybody that you invite. The members that are online decide everything, so one that is alone can take the run. If they do not trust each other, add --set validators=self.";
const WITH_VALIDATORS: &str = "This is a run with validators: you trust that fewer than a third of them lie, and the run waits while a third are away. At first you are the only validator, so members must trust you entirely, and this peer must stay online until you name others. Four survive one fault.";

/// With validators, points wait for two days, so that a member's escrow outlasts its night.
const VESTING_SECS: f64 = 2.0 * 24.0 * 3600.0;

/// Returns the `rewards.vesting_rounds` of a run with validators whose rounds take so many seconds.
pub(crate) fn vesting_with_validators(round_secs: f64, verdict_rounds: u64) -> u64 {
    let rounds = (VESTING_SECS / round_secs).ceil() as u64;
    rounds.max(4 * verdict_rounds).min(1 << 20)
}

impl RunPlan {
    pub(crate) fn has_validators(&self) -> bool {
        self.validated.is_some()
    }

    /// Says in one line whom the members trust, and who decides.
    pub(crate) fn kind_in_words(&self) -> &'static str {
        if self.has_validators() {
            WITH_VALIDATORS
        } else if self.is_private {
            AMONG_GUESTS
        } else {
            AMONG_FRIENDS
        }
    }

    /// Gives the run its kind, with the settings that this kind needs.
    ///
    /// # Errors
    /// See [`Self::must_suit_kind`].
    pub(super) fn with_kind(mut self, kind: Kind) -> Result<Self> {
        self.is_open = kind.is_open;
        self.is_private = kind.is_private;
        self.validated = kind.validated;
        if self.has_validators() {
            self.choose_for_validators();
        }
        self.must_suit_kind()?;
        Ok(self)
    }

    /// Chooses the settings that validators need.
    fn choose_for_validators(&mut self) {
        let rounds = vesting_with_validators(self.shared.timing.collect_secs, self.shared.verification.verdict_rounds);
        choose! { self:
            membership.on_quorum_loss = QuorumLoss::Halt, "A run with validators waits for them, and never forks.";
            rewards.vesting_rounds = rounds, "Two days, so that a member still has points to lose after its night.";
        }
    }

    /// Checks that the other settings suit the run's kind.
    ///
    /// # Errors
    /// One of them does not (exit code 2).
    pub(super) fn must_suit_kind(&self) -> Result<()> {
        let checked = if self.has_validators() && self.stewards.names_any() {
            Err(usage(
                "validators that follow a steward are not independent, so leave out --steward and the setting `stewards`",
            ))
        } else {
            self.draft().map(drop)
        };
        match checked {
            Err(error) if self.is_open && self.has_validators() => {
                Err(error.context("an open run always has validators"))
            }
            other => other,
        }
    }

    /// Checks that the run file lets the same people join as a stored run does.
    ///
    /// # Errors
    /// It asks for an open or a private run, and the stored one is not (exit code 2).
    pub(super) fn must_admit_alike(&self, stored: &RunConfig) -> Result<()> {
        let steering = stored.to_typed().steering;
        if self.is_open && !steering.open {
            return Err(usage(if steering.validators.is_empty() {
                "it has no validators, which an open run needs; continue it with `murmur join --dir`, choose another --dir, or give it an open successor with --continue"
            } else if self.choices.names("open") {
                "it was not created as an open run, and --open cannot change that; choose another --dir, or leave the option out and propose --set open=true"
            } else {
                "it was created as a private run, but validators ask for an open one by default; to continue it, add --set open=false"
            }));
        }
        if self.is_private && (steering.inviters.is_empty() || steering.open) {
            return Err(usage(
                "it was created as a public run, and --private cannot change that; choose another --dir, or propose training.steering.inviters",
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use coordinatorless::chain::Authority;
    use coordinatorless::chain::ChainState;
    use coordinatorless::types::PeerId;

    use super::super::kind_settings::KindOptions;
    use super::super::settings::Settings;
    use super::super::tests::{parse, refused};
    use super::*;
    use coordinatorless::config::steering::SteeringConfig;

    const PRIVATE: KindOptions = KindOptions { is_private: true };

    fn plan(file: &str, options: KindOptions) -> Result<RunPlan> {
        RunPlan::parse_with(file, &[], Path::new("/runs"), options, None)
    }

    #[test]
    fn a_new_run_is_among_friends_or_has_validators() {
        let usual = KindOptions::default();
        for (file, options, is_open, has_inviters, words) in [
            ("", usual, false, false, AMONG_FRIENDS),
            ("open = false\nvalidators = []", usual, false, false, AMONG_FRIENDS),
            ("", PRIVATE, false, true, AMONG_GUESTS),
            ("validators = 'self'", PRIVATE, false, true, WITH_VALIDATORS),
            ("validators = 'self'\nopen = false", usual, false, true, WITH_VALIDATORS),
            ("validators = 'self'", usual, true, true, WITH_VALIDATORS),
            ("open = true", usual, true, true, WITH_VALIDATORS),
        ] {
            let plan = plan(file, options).unwrap();
            assert_eq!(plan.kind_in_words(), words, "{file}");
            let text = plan.draft().unwrap().to_canonical_toml();
            let stored = RunConfig::from_agreed(text.as_bytes(), None).unwrap();
            let steering = stored.to_typed().steering;
            assert_eq!(steering.open, is_open, "{file}");
            assert_eq!(!steering.inviters.is_empty(), has_inviters, "{file}");
            match ChainState::genesis(&stored).authority {
                Authority::Validators(_) => assert_eq!(words, WITH_VALIDATORS, "{file}"),
                Authority::Friends(_) => assert_ne!(words, WITH_VALIDATORS, "{file}"),
            }
            plan.must_fit(&stored).unwrap();
        }
    }

    #[test]
    fn an_open_run_gets_the_same_settings_however_its_file_asks_for_it() {
        let [open, validated] = ["open=true", "validators=self"].map(|set| {
            let plan = parse("model = '5m'\naudit_steps = 3", &[set]).unwrap();
            (plan.draft().unwrap().training, plan.shared)
        });
        assert_eq!(open, validated);
    }

    #[test]
    fn a_wish_for_another_kind_is_refused_with_the_remedy() {
        for (file, words) in [
            ("absence_secs = '3d'", "validators = [\"self\"] instead"),
            ("absence_secs = 0", "Remove this setting"),
            ("protocol = 19", "Remove this setting"),
            ("protocol = 20", "newest protocol"),
            ("open = true\nvalidators = []", "--set open=false"),
            ("open = true\nstewards = 'self'", "an open run always has validators"),
            ("open = 'maybe'", "true or false"),
        ] {
            let message = refused(file, &[]);
            assert!(message.contains(words), "{file}: {message}");
        }
        assert!(plan("open = true", PRIVATE).is_err());
    }

    #[test]
    fn a_successor_of_any_run_is_of_one_of_the_two_kinds() {
        let founder = vec![PeerId::default()];
        let public = SteeringConfig::default();
        let mut private = public.clone();
        private.inviters = founder.clone();
        let mut open = private.clone();
        open.open = true;
        let mut validated = private.clone();
        validated.validators = founder;
        let usual = KindOptions::default();
        // The last column says whether the successor is open, is private, and has validators.
        for (predecessor, file, options, expected) in [
            (&public, "", usual, [false, false, false]),
            (&public, "validators = 'self'", usual, [false, true, true]),
            (&private, "", usual, [false, true, false]),
            (&private, "open = true", usual, [true, false, true]),
            (&open, "", usual, [true, false, true]),
            (&open, "", PRIVATE, [false, true, false]),
            (&open, "open = false", usual, [false, true, false]),
            (&validated, "", usual, [false, true, true]),
            (&validated, "validators = []", usual, [false, true, false]),
        ] {
            let settings = Settings::of(file.parse().unwrap()).unwrap();
            let kind = Kind::of(&settings, options, Some(predecessor)).unwrap();
            let found = [kind.is_open, kind.is_private, kind.validated.is_some()];
            assert_eq!(found, expected, "{file} after {predecessor:?}");
        }
    }
}
