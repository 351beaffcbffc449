//! Finds the tokens with which a run takes the founder's days, by the forecast that `murmur plan` prints.

use anyhow::Result;
use observer::output::time;
use tracing::subscriber::{NoSubscriber, with_default};

use super::{Length, Recipe};
use crate::forecast::text::MOST_EPOCHS;
use crate::forecast::{DAY, Forecast};

/// The range of `--tokens`.
const TOKENS: (u64, u64) = (1000, 1 << 50);
/// The search aims at the second share of the days, and accepts any from the first on.
const FILLED: (f64, f64) = (0.98, 0.99);
const MOST_TRIES: usize = 12;
/// The founder is told if the text ends the run before this share of the days.
const EARLY: f64 = 0.9;

impl Recipe {
    /// Returns the longest run that it finds within the days and the text. If even the start takes longer than the days, the
    /// rounds alone fill them.
    ///
    /// The speed depends on the tokens, since they limit the length of a round, and it jumps where the exchange changes. So
    /// the search keeps each guess between the longest run that fits and the shortest that does not.
    pub(super) fn filling(&self, days: f64) -> Result<Self> {
        let (secs, (fewest, most)) = (days * DAY, TOKENS);
        let most = self.subject.most_tokens().unwrap_or(most);
        let bounded = |tokens: f64| three_digits(tokens).max(fewest).min(most);
        let with_tokens = |tokens| Self::with_tokens(&self.wish, &self.subject, tokens);
        let first = bounded(self.tokens() as f64 * secs / self.rounds.run_secs());
        let (mut tokens, mut fitting, mut too_many) = (first, None::<Self>, u64::MAX);
        for _ in 0..MOST_TRIES {
            let recipe = with_tokens(tokens)?;
            // `must_work` and `read_back` explain settings that are not valid.
            let Ok(forecast) = recipe.forecast() else { break };
            let whole = forecast.days.unwrap_or_default() * DAY;
            let ends = forecast.start_secs + forecast.end_secs;
            if whole > secs {
                too_many = tokens;
            } else if whole >= FILLED.0 * secs {
                return Ok(recipe);
            } else {
                fitting = Some(recipe);
            }
            let enough = fitting.as_ref().map_or(0, Self::tokens);
            let guesses = [
                tokens as f64 * (FILLED.1 * secs - ends) / (whole - ends),
                enough.midpoint(too_many) as f64,
            ];
            let is_between = |tokens: &u64| (enough + 1..too_many).contains(tokens);
            let Some(next) = guesses.map(bounded).into_iter().find(is_between) else {
                break;
            };
            tokens = next;
        }
        fitting.map_or_else(|| with_tokens(first), Ok)
    }

    /// Returns the forecast of the run file, without repeating the file's warnings.
    pub(super) fn forecast(&self) -> Result<Forecast> {
        let (_, plan) = with_default(NoSubscriber::new(), || self.read_back())?;
        let expected = &self.wish.expected;
        Forecast::of(&plan, expected.members, &expected.machine(&plan))
    }

    pub(super) fn uses_up_text(&self) -> bool {
        self.subject.most_tokens() == Some(self.tokens())
    }

    pub(super) fn is_late(&self, forecast: &Forecast) -> bool {
        matches!(self.wish.length, Length::Days(days) if forecast.days > Some(days))
    }

    /// Says why the run does not take the days that the founder has asked for.
    pub(super) fn warning_of_days(&self, forecast: &Forecast) -> Option<String> {
        let Length::Days(days) = self.wish.length else {
            return None;
        };
        let planned = forecast.days?;
        if self.is_late(forecast) {
            return Some(format!(
                "The run takes {}, longer than --days {days}, and {} of that pass before round 1. Give it more days, or choose a smaller model.",
                time(planned * DAY),
                time(forecast.start_secs)
            ));
        }
        (self.uses_up_text() && planned < EARLY * days).then(|| {
            format!(
                "The run ends after {}, sooner than --days {days}, because a model learns its text by heart after {MOST_EPOCHS} epochs. Add text to use all the time.",
                time(planned * DAY)
            )
        })
    }
}

fn three_digits(value: f64) -> u64 {
    format!("{value:.2e}").parse().unwrap_or(value) as u64
}
