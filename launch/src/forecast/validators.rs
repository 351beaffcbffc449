//! Forecasts the GPU, line and disk that a validator needs, and the time that its audits add to a run.
//!
//! Validators are among the members, and have the fastest card. They sum the slices, and fetch every update and opening (R47).

mod growth;

use anyhow::Result;
use coordinatorless::chain::slices::SUMMERS;
use coordinatorless::config::RunConfig;
use observer::output::{Bytes, count, thousands, time};
use observer::validators::{FEWEST_SAFE, tolerance};
use serde::Serialize;

pub(super) use self::growth::Growth;
use super::expected::Machine;
use super::line::Line;
use crate::peer::resources::capacity::disk_with;
use crate::run_file::two_digits;

/// The founder gets a warning if the audits make the run longer by this share.
pub(super) const MUCH_LONGER: f64 = 0.25;

/// The figures for one validator. Steps and bytes are those of one round.
#[derive(Clone, Debug, Serialize)]
pub struct ValidatorForecast {
    pub count: usize,
    pub card: String,
    /// The most steps that it replays, and the speed with which that takes a whole round.
    pub audit_steps: u64,
    pub least_tokens_per_sec: f64,
    pub down_bytes: u64,
    pub up_bytes: u64,
    /// The slowest line that keeps no member waiting.
    pub line: Line,
    /// An upper bound. Text is not included.
    pub disk_bytes: u64,
    /// The first round in which the audits limit nobody's steps; `None` if they always do.
    pub full_steps_round: Option<u64>,
    /// The share of their steps that the members get in the end.
    pub last_step_share: f64,
    /// The rounds and the time that these limits add, as shares of the run without them; `None` if the run has no end.
    pub extra_rounds: Option<f64>,
    pub extra_time: Option<f64>,
}

/// The data of one round.
pub(super) struct Traffic {
    pub members: usize,
    pub contribution_bytes: u64,
    pub opening_bytes: u64,
    /// All sums together, if members sum by slice.
    pub sum_bytes: Option<u64>,
    /// The time in which a member delivers its contribution.
    pub delivery_secs: f64,
    pub round_secs: f64,
}

impl ValidatorForecast {
    /// # Errors
    /// The run's settings are not valid (exit code 2).
    pub(super) fn of(config: &RunConfig, machine: &Machine, growth: &Growth, traffic: &Traffic) -> Result<Self> {
        let (validators, others) = (growth.validators, traffic.members as u64 - 1);
        let contributions = others * traffic.contribution_bytes;
        // A validator needs the slices that it sums at once, and fetches the others from its fellows later.
        let summed = traffic.sum_bytes.map_or(contributions, |_| {
            contributions * SUMMERS.min(validators) as u64 / validators as u64
        });
        let sums = traffic.sum_bytes.unwrap_or(0);
        let down_bytes = contributions + others * traffic.opening_bytes + sums;
        let up_bytes = traffic.sum_bytes.map_or(contributions, |sums| {
            sums + SUMMERS.min(validators) as u64 * traffic.contribution_bytes + contributions - summed
        });
        let mbit = |bytes: u64, secs: f64| two_digits(bytes as f64 / secs.max(1e-3) / 125_000.0);
        // The data that can wait may take half of the line.
        let spread_secs = traffic.round_secs / 2.0;
        let down_mbit = mbit(summed, traffic.delivery_secs).max(mbit(down_bytes, spread_secs));
        let audit_tokens = growth.audit_steps * config.data.batch_tokens();
        Ok(Self {
            count: validators,
            card: machine.card.spelled(),
            audit_steps: growth.audit_steps,
            least_tokens_per_sec: two_digits(audit_tokens as f64 / traffic.round_secs),
            down_bytes,
            up_bytes,
            line: Line {
                down_mbit: down_mbit.max(machine.line.down_mbit),
                up_mbit: mbit(up_bytes, spread_secs).max(machine.line.up_mbit),
            },
            disk_bytes: disk_with(config, 0, down_bytes + traffic.contribution_bytes)?,
            full_steps_round: growth.full_steps_round,
            last_step_share: growth.last_step_share,
            extra_rounds: growth.length.map(|length| length.extra_rounds),
            extra_time: growth.length.map(|length| length.extra_time),
        })
    }

    /// Says what a validator needs, and what the slower start costs.
    pub fn lines(&self, members: usize, machine: &Machine) -> [String; 2] {
        let who = match self.count {
            1 => "the sole validator".to_owned(),
            many => format!("each of the {many} validators"),
        };
        let needs = format!(
            "With {}, {who} needs {}, {}, and up to {} of disk without the text. In a round, it replays up to {}, downloads {}, and uploads {}. It must stay online.",
            count(members as u64, "member"),
            machine.card.in_words(),
            self.line,
            Bytes(self.disk_bytes),
            count(self.audit_steps, "step"),
            Bytes(self.down_bytes),
            Bytes(self.up_bytes)
        );
        let steps = match self.full_steps_round {
            Some(round) => format!("Members get all their steps from round {} on", thousands(round)),
            None => format!("Members get at most {} of their steps", percent(self.last_step_share)),
        };
        let cost = self.extra_rounds.zip(self.extra_time).map(|(rounds, time)| {
            format!(
                " That adds {} to the rounds and {} to the time, which the forecast includes.",
                percent(rounds),
                percent(time)
            )
        });
        let cost = cost.unwrap_or_default();
        [
            needs,
            format!(
                "{steps}, because a key begins with one step, and gets only as many as the validators can audit.{cost}"
            ),
        ]
    }

    /// Returns what the founder should know about these validators in a run of so many `members`, who need `needed` seconds for a round.
    pub(super) fn warnings(&self, members: usize, needed: f64, config: &RunConfig) -> Vec<String> {
        let mut all = Vec::new();
        if self.count < FEWEST_SAFE {
            all.push(format!(
                "With {}, the run survives no fault: {}. Plan for {FEWEST_SAFE} with --validators {FEWEST_SAFE}.",
                count(self.count as u64, "validator"),
                tolerance(self.count)
            ));
        }
        if let Some(share) = self.extra_time.filter(|share| *share >= MUCH_LONGER) {
            all.push(format!(
                "The validators can audit too little for {}, so the run takes {} longer. Plan for more validators or fewer members, or give the validators faster GPUs and raise audit_steps.",
                count(members as u64, "member"),
                percent(share)
            ));
        }
        if members > self.count && needed > config.timing.collect_secs {
            all.push(format!(
                "A round takes {} with its openings for audits, longer than timing.collect_secs. Validators have faster lines and go on, so other members miss rounds or are not paid for them. Raise that setting to {:.0} or more.",
                time(needed),
                needed.ceil()
            ));
        }
        all
    }
}

pub fn percent(share: f64) -> String {
    format!("{:.0}%", 100.0 * share)
}

#[cfg(test)]
mod tests;
