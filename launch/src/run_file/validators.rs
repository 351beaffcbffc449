//! A new run with validators: `validators`, `audit_steps` and `max_members` in its file.

use anyhow::Result;
use coordinatorless::config::RunConfig;
use coordinatorless::config::steering::{SteeringConfig, keys};
use observer::output::usage;
use toml::Value;

use super::settings::Settings;

pub(super) const VALIDATORS: &str = "validators";
const AUDIT_STEPS: &str = "audit_steps";
const MAX_MEMBERS: &str = "max_members";

/// The name that stands for the founder's id.
const FOUNDER: &str = "self";

/// The wish for validators in a run file. The founder is the first one, because the chain learns other keys only when they join.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Validated {
    audit_steps: Option<u32>,
    max_members: Option<usize>,
}

/// Returns whether the list of validators in a run file names the founder, or else is empty.
///
/// # Errors
/// The list names others (exit code 2).
pub(super) fn names_founder(named: &[String]) -> Result<bool> {
    match named {
        [] => Ok(false),
        [name] if name.trim().eq_ignore_ascii_case(FOUNDER) => Ok(true),
        _ => Err(usage(format!(
            "{VALIDATORS} = {named:?}: a run begins with [\"{FOUNDER}\"]. Name the others once they have joined, with murmur propose --set {VALIDATORS}=ID,ID,ID,ID"
        ))),
    }
}

impl Validated {
    /// Returns `None` for a run without validators.
    ///
    /// # Errors
    /// The run has no use for `audit_steps` or `max_members` (exit code 2).
    pub fn of(settings: &Settings, predecessor: Option<&SteeringConfig>, has_validators: bool) -> Result<Option<Self>> {
        let given = (settings.audit_steps.map(|_| AUDIT_STEPS)).or(settings.max_members.map(|_| MAX_MEMBERS));
        if let Some(key) = given.filter(|_| !has_validators) {
            return Err(usage(format!(
                "{key}: only a run with validators has this setting; add {VALIDATORS} = [\"{FOUNDER}\"], or leave it out"
            )));
        }
        Ok(has_validators.then_some(Self {
            audit_steps: settings.audit_steps,
            max_members: settings.max_members.or(predecessor.map(|old| old.max_members)),
        }))
    }

    /// Adds the settings to a new run.
    pub fn store(self, config: &RunConfig) -> Result<RunConfig> {
        let founders: Vec<String> = config.genesis.iter().map(|founder| founder.id.to_string()).collect();
        let list = (keys::VALIDATORS.to_owned(), Value::from(founders).to_string());
        let steps = self
            .audit_steps
            .map(|steps| (keys::AUDIT_STEPS.to_owned(), steps.to_string()));
        let seats = self.max_members.filter(|seats| *seats > 0);
        let seats = seats.map(|seats| (keys::MAX_MEMBERS.to_owned(), seats.to_string()));
        let unclear = (keys::PENALIZE_UNCLEAR.to_owned(), true.to_string());
        config
            .with([&list, &unclear].into_iter().chain(&steps).chain(&seats))
            .map_err(usage)
    }

    /// Returns whether a stored run has these settings.
    pub fn fits(self, stored: &RunConfig) -> bool {
        let steering = &stored.to_typed().steering;
        !steering.validators.is_empty()
            && self
                .audit_steps
                .is_none_or(|steps| u64::from(steps) == steering.audit_steps)
            && self.max_members.is_none_or(|seats| seats == steering.max_members)
    }
}

#[cfg(test)]
mod tests {
    use coordinatorless::config::QuorumLoss;

    use super::super::tests::{parse, refused};

    #[test]
    fn validators_bring_the_settings_that_they_need() {
        let plan = parse("validators = ['self']\naudit_steps = 12\nmax_members = 40", &[]).unwrap();
        let config = plan.draft().unwrap();
        let steering = &config.to_typed().steering;
        assert_eq!(steering.validators, [config.genesis[0].id]);
        assert_eq!(
            (steering.open, steering.audit_steps, steering.max_members),
            (true, 12, 40)
        );
        assert_eq!(config.membership.on_quorum_loss, QuorumLoss::Halt);
        assert_eq!(config.rewards.vesting_rounds, 2304);
        assert!(steering.penalize_unclear);
        assert!(plan.kind_in_words().starts_with("This is a run with validators"));
        assert!(
            plan.check_economics(false)
                .unwrap()
                .starts_with("False work does not pay")
        );
        plan.must_fit(&config).unwrap();
        let other_steps = parse("open = true\naudit_steps = 5", &[]).unwrap();
        assert!(plan.must_fit(&other_steps.draft().unwrap()).is_err());

        let private = parse("open = false", &["validators=self"])
            .unwrap()
            .draft()
            .unwrap()
            .to_typed();
        assert!(!private.steering.open && private.steering.inviters == private.steering.validators);
    }

    #[test]
    fn a_private_run_is_not_told_to_open_when_it_starts_again() {
        let [usual, private] = [&[][..], &["open=false"]].map(|sets| parse("validators = ['self']", sets).unwrap());
        let stored = private.draft().unwrap();
        let advice = usual.must_fit(&stored).unwrap_err().to_string();
        assert!(advice.ends_with("add --set open=false"), "{advice}");
        private.must_fit(&stored).unwrap();
    }

    #[test]
    fn settings_that_do_not_suit_validators_are_refused_with_the_remedy() {
        for (set, words) in [
            ("validators=4", "murmur propose --set validators="),
            ("validators=['self', 'ab12']", "once they have joined"),
            ("audit_steps=many", "expected a whole number"),
            ("max_members=100000", "max_members"),
            ("stewards=self", "not independent"),
            ("membership.on_quorum_loss=regroup", "never forks"),
            ("rewards.vesting_rounds=20", "let points wait longer"),
        ] {
            let message = refused("validators = ['self']", &[set]);
            assert!(message.contains(words), "{set}: {message}");
        }
        assert!(refused("audit_steps = 3", &[]).contains("only a run with validators"));
        assert!(refused("max_members = 3", &[]).contains("max_members: only a run with validators"));
    }
}
