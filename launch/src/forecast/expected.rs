//! The members for which a run is planned. The table `[plan]` of a run file names them, so that all commands assume the same.

use anyhow::Result;
use coordinatorless::chain::members::MAX_MEMBERS;
use observer::output::usage;
use observer::typed;
use serde::Serialize;

use super::card::{Card, Pace};
use super::line::Line;
use crate::run_file::{Choices, RunPlan, two_digits};

/// Members are assumed to have a GPU for models with at least this many parameters.
const GPU_PARAMS: usize = 100_000_000;
/// The seconds and the round trips in which members agree on a round.
const AGREEMENT: (f64, f64) = (0.16, 4.5);

#[derive(Clone, Copy, Debug)]
pub struct Expected {
    pub members: usize,
    pub card: Option<Card>,
    pub line: Line,
    /// The round trip between two members.
    pub ping_ms: f64,
    /// The speed of a member, if the user has measured it.
    pub tokens_per_sec: Option<f64>,
    pub cores: u32,
}

/// The computer and the line of each member, in one run.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Machine {
    pub line: Line,
    pub ping_ms: f64,
    /// CPU cores, which encode and add contributions.
    pub cores: u32,
    pub tokens_per_sec: f64,
    #[serde(skip)]
    pub card: Card,
    #[serde(skip)]
    pub pace: Pace,
}

impl Machine {
    /// Returns the seconds of a round without training and with tiny contributions.
    pub(super) fn agree_secs(&self) -> f64 {
        AGREEMENT.0 + AGREEMENT.1 * self.ping_ms / 1000.0
    }
}

impl Expected {
    pub const USUAL: Self = Self {
        members: 4,
        card: None,
        line: Line::HOME,
        ping_ms: 40.0,
        tokens_per_sec: None,
        cores: 8,
    };

    /// Reads the run file's `[plan]`.
    ///
    /// # Errors
    /// A key is unknown, or a value is out of bounds (exit code 2).
    pub fn of(plan: &RunPlan) -> Result<Self> {
        let mut expected = Self::USUAL;
        for (key, value) in &plan.expected {
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            let wrong = |why| usage(format!("plan.{key} = {value}: {why}"));
            expected.set(key, &text).map_err(wrong)?;
        }
        Ok(expected)
    }

    /// Reads one value as people type it.
    fn set(&mut self, key: &str, text: &str) -> Result<(), String> {
        match key {
            "members" => self.members = within(text, 1, MAX_MEMBERS)?,
            "card" => self.card = Some(text.parse()?),
            "line" => self.line = text.parse()?,
            "ping_ms" => self.ping_ms = ping(text)?,
            "tokens_per_sec" => self.tokens_per_sec = Some(speed(text)?),
            "cores" => self.cores = within(text, 1, 4096)?,
            _ => return Err("the table has only members, card, line, ping_ms, tokens_per_sec and cores".to_owned()),
        }
        Ok(())
    }

    /// Adds the members' computer and line to the table `[plan]` of a run file.
    pub fn write(&self, file: &mut Choices) {
        let line = format!("{}/{}", self.line.down_mbit, self.line.up_mbit);
        file.add("plan.card", &self.card.map(Card::spelled), "Each member's card.");
        file.add("plan.line", &line, "Each member's Mbit/s, down and up.");
        file.add("plan.ping_ms", &self.ping_ms, "The round trip between two members.");
        file.add(
            "plan.tokens_per_sec",
            &self.tokens_per_sec,
            "Each member's measured speed.",
        );
        file.add("plan.cores", &self.cores, "They encode and add up the updates.");
    }

    pub fn machine(&self, plan: &RunPlan) -> Machine {
        let is_large = plan.param_count() >= GPU_PARAMS;
        let card = self.card.unwrap_or(if is_large { Card::USUAL } else { Card::CPU });
        let pace = self.tokens_per_sec.map_or_else(|| card.pace(plan), Pace::measured);
        let step = plan.training.tokens_per_step();
        let estimate = two_digits(step as f64 / pace.step_secs(step));
        Machine {
            line: self.line,
            ping_ms: self.ping_ms,
            cores: self.cores,
            tokens_per_sec: self.tokens_per_sec.unwrap_or(estimate),
            card,
            pace,
        }
    }
}

/// Reads the tokens that a member trains in a second.
pub fn speed(text: &str) -> Result<f64, String> {
    within(text, 0.01, 1e9).map_err(|why| format!("{why}; `murmur train RUN --rounds 3` measures it"))
}

/// Reads a round trip in milliseconds.
pub fn ping(text: &str) -> Result<f64, String> {
    within(text.trim().trim_end_matches("ms").trim(), 0.0, 5000.0).map_err(|why| format!("{why}, in milliseconds"))
}

/// Reads a number from `least` to `most`.
pub fn within<T: std::str::FromStr + PartialOrd + std::fmt::Display>(
    text: &str,
    least: T,
    most: T,
) -> Result<T, String> {
    let number = typed::number(text).ok().and_then(|number| number.parse().ok());
    let number = number.filter(|number| (&least..=&most).contains(&number));
    number.ok_or_else(|| format!("expected a number from {least} to {most}"))
}
