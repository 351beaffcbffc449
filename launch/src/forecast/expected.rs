//! The members for which a run is planned. The table `[plan]` of a run file names them, so that all commands assume the same.

use anyhow::Result;
use coordinatorless::chain::members::MAX_MEMBERS;
use observer::allowance::{Period, TrafficLimit};
use observer::output::usage;
use observer::typed;
use serde::Serialize;

use super::card::{Card, Cards, Pace};
use super::line::Line;
use crate::run_file::{Choices, RunPlan, two_digits};

/// The most validators that a run's settings can name.
pub(super) const MOST_VALIDATORS: usize = 16;
/// Members are assumed to have a GPU for models with at least this many parameters.
const GPU_PARAMS: usize = 100_000_000;
/// The seconds and the round trips in which members agree on a round.
const AGREEMENT: (f64, f64) = (0.16, 4.5);

#[derive(Clone, Debug)]
pub struct Expected {
    pub members: usize,
    /// The number of validators among them; `None` in a run without validators.
    pub validators: Option<usize>,
    pub cards: Option<Cards>,
    pub line: Line,
    /// The round trip between two members.
    pub ping_ms: f64,
    /// The speed of the first card, if the user has measured it. The other cards keep their ratio to it.
    pub tokens_per_sec: Option<f64>,
    pub cores: u32,
    /// The founder's limit on [`super::Forecast::daily_traffic`].
    pub max_daily_traffic: Option<u64>,
}

/// The computer and the line of each member, in one run.
#[derive(Clone, Debug, Serialize)]
pub struct Machine {
    pub line: Line,
    pub ping_ms: f64,
    /// CPU cores, which encode and add contributions.
    pub cores: u32,
    pub max_daily_traffic: Option<u64>,
    /// The speed of the fastest card, to which `card` and `pace` belong too.
    pub tokens_per_sec: f64,
    #[serde(skip)]
    pub card: Card,
    #[serde(skip)]
    pub pace: Pace,
    /// The other cards, from fast to slow.
    #[serde(skip)]
    pub others: Vec<(Card, Pace)>,
}

impl Machine {
    /// Lists all cards from fast to slow. Each belongs to an equal share of the members.
    pub fn cards(&self) -> impl Iterator<Item = (Card, Pace)> {
        std::iter::once((self.card, self.pace)).chain(self.others.iter().copied())
    }

    /// Lists each kind of card once.
    pub fn kinds(&self) -> Vec<Card> {
        let mut kinds = Vec::from_iter(self.cards().map(|(card, _)| card));
        kinds.dedup();
        kinds
    }

    pub fn in_words(&self) -> String {
        match &Vec::from_iter(self.kinds().into_iter().map(Card::in_words))[..] {
            [faster @ .., last] if !faster.is_empty() => format!("{} or {last}", faster.join(", ")),
            one => one.concat(),
        }
    }

    pub fn slowest(&self) -> Pace {
        self.others.last().map_or(self.pace, |(_, pace)| *pace)
    }

    /// Returns the members' mean speed, as a share of the fastest card's.
    pub fn mean_speed(&self) -> f64 {
        let speeds = self.cards().map(|(_, pace)| self.pace.token_secs / pace.token_secs);
        speeds.sum::<f64>() / (1 + self.others.len()) as f64
    }

    /// Returns the seconds of a round without training and with tiny contributions.
    pub(super) fn agree_secs(&self) -> f64 {
        AGREEMENT.0 + AGREEMENT.1 * self.ping_ms / 1000.0
    }
}

impl Expected {
    pub const USUAL: Self = Self {
        members: 4,
        validators: None,
        cards: None,
        line: Line::HOME,
        ping_ms: 40.0,
        tokens_per_sec: None,
        cores: 8,
        max_daily_traffic: None,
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
        if plan.has_validators() {
            // The founder stays the only one, unless it names others.
            let validators = *expected.validators.get_or_insert(1);
            if !plan.expected.contains_key("members") {
                expected.members = expected.members.max(validators);
            }
        } else if let Some(count) = expected.validators {
            return Err(usage(format!(
                "the plan has {count} as its number of validators, but the run has none. Write its file with `murmur init --validators {count}`, or add validators = [\"self\"] at its top"
            )));
        }
        Ok(expected)
    }

    /// Reads one value as people type it.
    fn set(&mut self, key: &str, text: &str) -> Result<(), String> {
        match key {
            "members" => self.members = within(text, 1, MAX_MEMBERS)?,
            "validators" => self.validators = Some(validator_count(text)?),
            "card" => self.cards = Some(text.parse()?),
            "line" => self.line = text.parse()?,
            "ping_ms" => self.ping_ms = ping(text)?,
            "tokens_per_sec" => self.tokens_per_sec = Some(speed(text)?),
            "cores" => self.cores = within(text, 1, 4096)?,
            "max_traffic" => self.max_daily_traffic = daily_bytes(text.parse()?),
            _ => {
                return Err(
                    "the table has only members, validators, card, line, ping_ms, tokens_per_sec, cores and max_traffic".to_owned(),
                );
            }
        }
        Ok(())
    }

    /// Adds the members' computer and line to the table `[plan]` of a run file.
    pub fn write(&self, file: &mut Choices) {
        let line = format!("{}/{}", self.line.down_mbit, self.line.up_mbit);
        file.add(
            "plan.validators",
            &self.validators,
            "So many of the members should become validators, with the fastest card.",
        );
        file.add(
            "plan.card",
            &self.cards.as_ref().map(Cards::spelled),
            "The members' cards, in equal shares.",
        );
        file.add("plan.line", &line, "Each member's Mbit/s, down and up.");
        file.add("plan.ping_ms", &self.ping_ms, "The round trip between two members.");
        file.add(
            "plan.tokens_per_sec",
            &self.tokens_per_sec,
            "The measured speed of the first card.",
        );
        file.add("plan.cores", &self.cores, "They encode and add up the updates.");
        let traffic = self.max_daily_traffic.map(|bytes| format!("{bytes}/day"));
        file.add(
            "plan.max_traffic",
            &traffic,
            "The most bytes of updates that a member should send and receive.",
        );
    }

    pub fn machine(&self, plan: &RunPlan) -> Machine {
        let is_large = plan.param_count() >= GPU_PARAMS;
        let usual = [if is_large { Card::USUAL } else { Card::CPU }];
        let (cards, work) = (self.cards.as_ref().map_or(&usual[..], Cards::all), plan.workload());
        let measured =
            |card: Card| Some(self.tokens_per_sec? * (cards[0].pace(&work).token_secs / card.pace(&work).token_secs));
        let paced = |card: &Card| (*card, measured(*card).map_or_else(|| card.pace(&work), Pace::measured));
        let mut others = Vec::from_iter(cards.iter().map(paced));
        others.sort_by(|(_, one), (_, other)| one.token_secs.total_cmp(&other.token_secs));
        let (card, pace) = others.remove(0);
        let step = plan.training.tokens_per_step();
        let estimate = two_digits(step as f64 / pace.step_secs(step));
        Machine {
            line: self.line,
            ping_ms: self.ping_ms,
            cores: self.cores,
            max_daily_traffic: self.max_daily_traffic,
            tokens_per_sec: measured(card).unwrap_or(estimate),
            card,
            pace,
            others,
        }
    }
}

/// Returns the bytes that a limit allows on each day of its longest period.
pub fn daily_bytes(limit: TrafficLimit) -> Option<u64> {
    let days = match limit.period {
        Period::Day => 1,
        Period::Week => 7,
        Period::Month => 31,
    };
    limit.bytes.map(|bytes| bytes.div_ceil(days))
}

/// Reads the tokens that a member trains in a second.
pub fn speed(text: &str) -> Result<f64, String> {
    within(text, 0.01, 1e9).map_err(|why| format!("{why}; `murmur doctor RUN` measures it"))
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

/// Reads a number of validators.
pub fn validator_count(text: &str) -> Result<usize, String> {
    within(text, 1, MOST_VALIDATORS).map_err(|why| {
        format!("{why}, such as 4, which survive one fault, or 7, which survive two. The founder names their ids once they have joined")
    })
}
