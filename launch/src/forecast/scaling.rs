//! Tells what further members would gain, and what a limit on traffic costs. Both assume the rounds that `init` would choose.

use anyhow::Result;
use observer::output::{Bytes, count};
use serde::Serialize;

use super::Machine;
use super::rounds::Sizing;
use crate::run_file::RunPlan;

#[derive(Debug, Default, Serialize)]
pub struct Scaling {
    /// The most members that a run of this length can keep busy; `None` without a length.
    useful_members: Option<usize>,
    /// Twice as many members would shorten the time to a loss by less than a fifth.
    saturating_members: Option<usize>,
    /// The time to a loss with `saturating_members`, divided by that with the planned members, if those are more.
    speedup_beyond_saturation: Option<f64>,
    traffic_limit: Option<LimitCost>,
}

#[derive(Debug, Serialize)]
struct LimitCost {
    daily_bytes: u64,
    /// The traffic of the best rounds without the limit.
    unlimited_daily_bytes: u64,
    /// The time to a loss, divided by that without the limit; `None` if no rounds keep the limit.
    slowdown: Option<f64>,
}

impl Scaling {
    /// # Errors
    /// The codec refuses the model (exit code 2).
    pub fn of(plan: &RunPlan, machine: &Machine, members: usize) -> Result<Self> {
        let Some(tokens) = plan.planned_tokens() else {
            return Ok(Self::default());
        };
        let sizing = Sizing::new(plan, machine, members, tokens);
        let saturating_members = sizing.saturating_members().ok();
        let time_with = |members| sizing.time_to_loss_with(members).ok();
        let fewer = saturating_members.filter(|saturating| *saturating < members);
        Ok(Self {
            useful_members: Some(sizing.useful_members()?),
            saturating_members,
            speedup_beyond_saturation: fewer.and_then(|fewer| Some(time_with(fewer)? / time_with(members)?)),
            traffic_limit: LimitCost::of(sizing),
        })
    }

    pub fn lines(&self) -> Vec<String> {
        let planned = match self.speedup_beyond_saturation {
            None => String::new(),
            Some(..1.01) => ", and all the planned members save none".to_owned(),
            Some(speedup) => format!(
                ", and all the planned members save about {:.0}%",
                100.0 * (1.0 - 1.0 / speedup)
            ),
        };
        let members = self.saturating_members.map(|members| {
            format!(
                "With rounds that suit them, this run has work for about {}. Twice as many would save less than a fifth of the time to the same loss{planned} (extrapolated).",
                count(members as u64, "member")
            )
        });
        members
            .into_iter()
            .chain(self.traffic_limit.as_ref().map(LimitCost::in_words))
            .collect()
    }
}

impl LimitCost {
    fn of(sizing: Sizing<'_>) -> Option<Self> {
        let mut machine = sizing.machine.clone();
        let daily_bytes = machine.max_daily_traffic.take()?;
        let work = sizing.usual_work();
        let limited = sizing.soonest(work).ok()?;
        let unlimited = Sizing {
            machine: &machine,
            ..sizing
        }
        .soonest(work)
        .ok()?;
        Some(Self {
            daily_bytes,
            unlimited_daily_bytes: unlimited.daily_traffic(),
            slowdown: (limited.daily_traffic() <= daily_bytes)
                .then(|| limited.time_to_loss() / unlimited.time_to_loss()),
        })
    }

    fn in_words(&self) -> String {
        let limit = Bytes(self.daily_bytes);
        match self.slowdown {
            None => format!(
                "No rounds keep the updates within {limit} a day. Raise --max-traffic, or plan for fewer members."
            ),
            Some(..1.005) => format!("The limit of {limit} a day costs no time."),
            Some(slowdown) => format!(
                "With the limit of {limit} a day, the same loss takes about {:.0}% longer than with {}.",
                100.0 * (slowdown - 1.0),
                Bytes(self.unlimited_daily_bytes)
            ),
        }
    }
}
