//! A new run with validators: `validators` and `audit_steps` in its file, and the settings that follow from them.

use anyhow::Result;
use coordinatorless::config::steering::keys;
use coordinatorless::config::{QuorumLoss, RunConfig};
use coordinatorless::economics::Loophole;
use observer::output::usage;
use toml::{Table, Value};

use super::RunPlan;
use super::choices::choose;

pub(super) const VALIDATORS: &str = "validators";
const AUDIT_STEPS: &str = "audit_steps";

/// The name that stands for the founder's id.
pub(super) const FOUNDER: &str = "self";

/// Points wait for two days, so that a member's escrow outlasts its night.
const VESTING_SECS: f64 = 2.0 * 24.0 * 3600.0;

pub(super) const KIND: &str = "This is a run with validators: you trust that fewer than a third of them lie, and the run waits while a third are away. Its founder is the only validator, and must be trusted entirely, until it names others.";

const AUDITS: &str = "False work does not pay: the validators audit a member more often the fewer points it has to lose, and its steps grow with those points.";

/// The wish for validators in a run file. The founder is the first one, because the chain learns other keys only when they join.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Validated {
    audit_steps: Option<u32>,
}

impl Validated {
    /// Removes the settings from a run file. Returns `None` if it names no validators.
    ///
    /// # Errors
    /// A value is not valid (exit code 2).
    pub fn take(file: &mut Table) -> Result<Option<Self>> {
        let audit_steps = file.remove(AUDIT_STEPS).map(|value| {
            let wrong = |_| {
                usage(format!(
                    "{AUDIT_STEPS} = {value}: expected a number of steps, such as 30"
                ))
            };
            value.clone().try_into::<u32>().map_err(wrong)
        });
        let audit_steps = audit_steps.transpose()?;
        let named = match file.remove(VALIDATORS) {
            Some(Value::Array(keys)) => keys,
            one => Vec::from_iter(one),
        };
        match &named[..] {
            [] if audit_steps.is_some() => Err(usage(format!(
                "{AUDIT_STEPS}: only a run with validators has this setting; add {VALIDATORS} = [\"{FOUNDER}\"], or leave it out"
            ))),
            [] => Ok(None),
            [Value::String(name)] if name.trim().eq_ignore_ascii_case(FOUNDER) => Ok(Some(Self { audit_steps })),
            _ => Err(usage(format!(
                "{VALIDATORS} = {}: a run begins with [\"{FOUNDER}\"]. Name the others once they have joined, with murmur propose --set {VALIDATORS}=ID,ID,ID,ID",
                Value::Array(named)
            ))),
        }
    }

    /// Adds the settings to a new run.
    pub fn store(self, config: &RunConfig) -> Result<RunConfig> {
        let founders: Vec<String> = config.genesis.iter().map(|founder| founder.id.to_string()).collect();
        let list = (keys::VALIDATORS.to_owned(), Value::from(founders).to_string());
        let steps = self
            .audit_steps
            .map(|steps| (keys::AUDIT_STEPS.to_owned(), steps.to_string()));
        config.with([&list].into_iter().chain(&steps)).map_err(usage)
    }

    /// Returns whether a stored run has these settings.
    pub fn fits(self, stored: &RunConfig) -> bool {
        let steering = &stored.to_typed().steering;
        !steering.validators.is_empty()
            && self
                .audit_steps
                .is_none_or(|steps| u64::from(steps) == steering.audit_steps)
    }
}

impl RunPlan {
    /// Chooses the settings that validators need, and checks them. A run that is not open is private.
    ///
    /// # Errors
    /// The run file names a setting that does not suit validators (exit code 2).
    pub(super) fn suit_validators(&mut self) -> Result<()> {
        self.assume_one_owner();
        self.is_private = !self.is_open;
        let rounds = (VESTING_SECS / self.shared.timing.collect_secs).ceil() as u64;
        let rounds = rounds.max(4 * self.shared.verification.verdict_rounds).min(1 << 20);
        choose! { self:
            membership.on_quorum_loss = QuorumLoss::Halt, "A run with validators waits for them, and never forks.";
            rewards.vesting_rounds = rounds, "Two days, so that a member still has points to lose after its night.";
        }
        self.draft().map(drop)
    }

    /// Says why cheating does not pay with validators, and warns of the savings that their audits miss.
    pub(super) fn economics_of_validators(&self) -> String {
        let loopholes = (self.economics()).loopholes(self.largest_quota(), self.shared.verification.max_distance);
        let savings = loopholes
            .iter()
            .filter(|one| matches!(one, Loophole::SmallSavings { .. }));
        let warnings = savings.map(|one| format!("\nWarning: some cheating pays in this run: {one}."));
        warnings.fold(AUDITS.to_owned(), |text, warning| text + &warning)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::{parse, refused};
    use super::*;

    #[test]
    fn validators_bring_the_settings_that_they_need() {
        let plan = parse("validators = ['self']\naudit_steps = 12", &[]).unwrap();
        let config = plan.draft().unwrap();
        let steering = &config.to_typed().steering;
        assert_eq!(steering.validators, [config.genesis[0].id]);
        assert_eq!(
            (steering.open, steering.absence_secs, steering.audit_steps),
            (true, 0, 12)
        );
        assert_eq!(config.membership.on_quorum_loss, QuorumLoss::Halt);
        assert_eq!(config.rewards.vesting_rounds, 2304);
        assert_eq!(plan.kind_in_words().unwrap(), KIND);
        assert!(plan.check_economics(false).unwrap().starts_with(AUDITS));
        plan.must_fit(&config).unwrap();
        assert!(
            plan.must_fit(&parse("open = true", &[]).unwrap().draft().unwrap())
                .is_err()
        );

        let private = parse("open = false", &["validators=self"])
            .unwrap()
            .draft()
            .unwrap()
            .to_typed();
        assert!(!private.steering.open && private.steering.inviters == private.steering.validators);
    }

    #[test]
    fn settings_that_do_not_suit_validators_are_refused_with_the_remedy() {
        for (set, words) in [
            ("validators=4", "murmur propose --set validators="),
            ("validators=['self', 'ab12']", "once they have joined"),
            ("audit_steps=many", "number of steps"),
            ("stewards=self", "not independent"),
            ("absence_secs=3d", "no electors"),
            ("membership.on_quorum_loss=regroup", "never forks"),
            ("rewards.vesting_rounds=20", "let points wait longer"),
            ("protocol=19", "later protocol"),
        ] {
            let message = refused("validators = ['self']", &[set]);
            assert!(message.contains(words), "{set}: {message}");
        }
        assert!(refused("audit_steps = 3", &[]).contains("only a run with validators"));
    }
}
