//! The settings that a run with validators needs besides their list (R43).

use super::steering::{SteeringConfig, keys};
use super::{ConfigError, QuorumLoss, RunConfig};

impl RunConfig {
    pub(super) fn check_validators(&self, steering: &SteeringConfig) -> Result<(), ConfigError> {
        let need = |holds: bool, key: &'static str, bound: &str, fix| {
            if holds || steering.validators.is_empty() {
                return Ok(());
            }
            let found = self.value(key).map(|value| value.to_string()).unwrap_or_default();
            let bound = format!("{bound}, in a run with validators");
            Err(ConfigError::out_of_bounds(key, found, bound, fix))
        };
        need(
            self.membership.on_quorum_loss == QuorumLoss::Halt,
            "membership.on_quorum_loss",
            "\"halt\"",
            "leave it out, because such a run never forks",
        )?;

        need(
            steering.stewards.is_empty(),
            "training.steering.stewards",
            "empty",
            "leave it out, because validators that follow one key are not independent",
        )?;
        need(
            self.verification.audit_permille > 0,
            "verification.audit_permille",
            "at least 1",
            "leave it out",
        )?;
        let least = 4 * self.verification.verdict_rounds.min(1 << 32);
        need(
            self.rewards.vesting_rounds >= least,
            "rewards.vesting_rounds",
            &format!("at least {least}, four times verification.verdict_rounds"),
            "let points wait longer, because a member's steps follow the points that it could lose",
        )?;
        need(
            self.verification.verdict_rounds >= 6,
            "verification.verdict_rounds",
            "at least 6",
            "leave it out",
        )?;
        need(
            !steering.barred.iter().any(|id| steering.validators.contains(id)),
            keys::BARRED,
            "no validator",
            "remove that key from the validators too",
        )
    }

    /// Checks that the first validators are founders. The chain learns any other member's keys only when it joins.
    pub(super) fn check_first_validators(&self) -> Result<(), ConfigError> {
        let validators = self.read_steering()?.validators;
        let is_founder = |id| self.genesis.iter().any(|founder| founder.id == id);
        match validators.into_iter().find(|id| !is_founder(*id)) {
            None => Ok(()),
            Some(id) => Err(ConfigError::out_of_bounds(
                keys::VALIDATORS,
                id.to_string(),
                "only founders".to_owned(),
                "name the others by an amendment, once they have joined",
            )),
        }
    }
}
