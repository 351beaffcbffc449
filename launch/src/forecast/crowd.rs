//! Chooses `max_members`, the size of the largest crowd that suits an open run.

use anyhow::Result;
use coordinatorless::chain::max_members;
use observer::output::{Bytes, count};

use super::Forecast;
use super::expected::Machine;
use super::validators::{MUCH_LONGER, ValidatorForecast};
use crate::run_file::RunPlan;

impl Forecast {
    /// Returns the forecast for the most members that the validators can audit and carry, beginning with those of this forecast.
    /// A larger crowd must neither reach the run's end later, nor a loss. It is at most twice as large, because the validators'
    /// lines and disks grow with it.
    ///
    /// # Errors
    /// The run's settings are not valid (exit code 2).
    pub fn largest_crowd(&self, plan: &RunPlan, machine: &Machine) -> Result<Self> {
        let config = plan.draft()?;
        let room = max_members(config.storage.max_contribution_bytes);
        let days_to_loss = |one: &Self| one.days.zip(one.token_factor).map(|(days, factor)| days * factor);
        let is_carried = |one: &Self| {
            let audits_keep_up = |of: &ValidatorForecast| of.extra_time.is_none_or(|share| share < MUCH_LONGER);
            one.validators.as_ref().is_some_and(audits_keep_up)
                && one.meets_deadline
                && one.secs_within_deadline() <= config.timing.collect_secs
        };
        for quarters in (5..=8).rev() {
            let crowd = Self::of(plan, (self.members * quarters).div_ceil(4).min(room), machine)?;
            if is_carried(&crowd) && crowd.days <= self.days && days_to_loss(&crowd) <= days_to_loss(self) {
                return Ok(crowd);
            }
        }
        Ok(self.clone())
    }

    /// Says what happens once this many members have come.
    pub fn limit_in_words(&self) -> Option<String> {
        let of = self.validators.as_ref()?;
        Some(format!(
            "The run admits up to {} (max_members), and further applicants wait in a queue. With so many, a validator needs {}, and up to {} of disk.",
            count(self.members as u64, "member"),
            of.line,
            Bytes(of.disk_bytes)
        ))
    }
}
