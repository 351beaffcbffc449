//! Refuses a recipe that cannot work, and finds the nearest ones that can.

use anyhow::Result;
use observer::output::{Bytes, count, thousands, time, usage};
use trainer::config::ModelConfig;

use super::size::MOST_MEMORY;
use super::subject::Subject;
use super::{Length, Recipe, Wish};
use crate::forecast::card::{Card, CardMemory};
use crate::forecast::text::{MOST_EPOCHS, SURVEYED};
use crate::forecast::{DAY, Expected, Line, ends};
use crate::run_file::two_digits;

const GIGABYTE: u64 = 1_000_000_000;
/// The most seconds for sending the model to a newcomer, and for a round.
const LONGEST_JOIN: f64 = DAY / 2.0;
const LONGEST_ROUND: f64 = DAY;
/// The limit for a run is compared with a cautious time, so it leaves room above the largest `--days`.
const LONGEST_RUN: f64 = 800.0 * DAY;
/// In a run of more than a day, members must train for this share of the time.
const LEAST_SHARE: f64 = 0.25;

/// The options that a founder would change, and the wish with them.
type Change = (String, Wish);

impl Recipe {
    /// # Errors
    /// The run could not work (exit code 2).
    pub(super) fn must_work(&self) -> Result<()> {
        let Some(obstacle) = self.obstacle() else { return Ok(()) };
        let nearest: Vec<String> = self
            .changes()
            .into_iter()
            .filter_map(|kind| self.first_that_works(kind))
            .collect();
        let with_model = match self.wish.names_model {
            true => String::new(),
            false => format!(" with --model {}", self.wish.model),
        };
        Err(usage(match nearest.is_empty() {
            true => format!(
                "this run cannot work{with_model}: {obstacle}. No single change helps; begin with a smaller --model, and leave --tokens out"
            ),
            false => format!(
                "this run cannot work{with_model}: {obstacle}. The nearest that can has {}",
                nearest.join(", or ")
            ),
        }))
    }

    pub(super) fn obstacle(&self) -> Option<String> {
        let (&Expected { members, line, .. }, rounds) = (&self.wish.expected, &self.rounds);
        let (model_bytes, join_secs) = ends::download(&self.plan, line);
        let memory = CardMemory::of(&self.plan).least_bytes;
        let machine = self.wish.expected.machine(&self.plan);
        let slowest_step = machine.slowest().step_secs(self.plan.training.tokens_per_step());
        let short_text = self
            .subject
            .text
            .tokens
            .filter(|text| self.tokens() > text.saturating_mul(MOST_EPOCHS));
        Some(if let Some(text) = short_text {
            format!(
                "the text has about {}, so {} are more than {MOST_EPOCHS} epochs, after which a model learns it by heart",
                count(text, "token"),
                thousands(self.tokens())
            )
        } else if members > 1 && join_secs > LONGEST_JOIN {
            format!(
                "sending the model's {} to one newcomer takes {} with {}",
                Bytes(model_bytes),
                time(join_secs),
                line
            )
        } else if let Some(card) = machine.kinds().into_iter().find(|card| !card.holds(memory)) {
            format!(
                "it needs {} on the card, more than {} has",
                Bytes(memory),
                card.in_words()
            )
        } else if self.card.is_cpu() && self.memory_on_cpu() > MOST_MEMORY {
            format!(
                "it needs {} of main memory on each computer",
                Bytes(self.memory_on_cpu())
            )
        } else if slowest_step > rounds.train_secs {
            format!(
                "the slowest card needs {} for one step, and the fastest ends a round in {}, so leave one of them out of --card",
                time(slowest_step),
                time(rounds.busy_secs)
            )
        } else if let Some(limit) = machine
            .max_daily_traffic
            .filter(|limit| rounds.daily_traffic() > *limit)
        {
            format!(
                "a member's updates take at least {} a day, and --max-traffic allows {}",
                Bytes(rounds.daily_traffic()),
                Bytes(limit)
            )
        } else if rounds.run_secs() > LONGEST_RUN {
            format!(
                "it takes {} if each member has {}",
                time(rounds.run_secs()),
                machine.in_words()
            )
        } else if rounds.round_secs().max(rounds.train_secs) > LONGEST_ROUND {
            format!("a round takes {}", time(rounds.round_secs().max(rounds.train_secs)))
        } else if rounds.run_secs() > DAY && rounds.training_share() < LEAST_SHARE {
            format!(
                "members would train only {:.0}% of its {}, and wait for updates otherwise",
                100.0 * rounds.training_share(),
                time(rounds.run_secs())
            )
        } else {
            return None;
        })
    }

    /// Lists the changes of each option, the nearest first.
    fn changes(&self) -> [Vec<Change>; 7] {
        let wish = &self.wish;
        let with = |option: String, change: &dyn Fn(&mut Wish)| {
            let mut changed = wish.clone();
            change(&mut changed);
            (option, changed)
        };
        let most = self.subject.most_tokens().unwrap_or(u64::MAX).min(self.tokens());
        let halved = (1..7).map(|times| two_digits((most >> times) as f64) as u64);
        let tokens = [most].into_iter().chain(halved).map(|tokens| {
            with(format!("--tokens {tokens}"), &|wish| {
                wish.length = Length::Tokens(tokens)
            })
        });
        let lines = [5.0, 10.0, 20.0, 50.0, 100.0, 1000.0].map(|mbit| {
            let line = Line {
                down_mbit: wish.expected.line.down_mbit.max(mbit),
                up_mbit: wish.expected.line.up_mbit.max(mbit),
            };
            with(format!("--line {}/{}", line.down_mbit, line.up_mbit), &|wish| {
                wish.expected.line = line
            })
        });
        let mut members = [2_usize, 4, 8, 16, 32, 64, 128, 256];
        members.sort_by_key(|members| members.abs_diff(wish.expected.members));
        let members = members
            .into_iter()
            .filter(|members| Some(*members) >= wish.expected.validators)
            .map(|members| with(format!("--members {members}"), &|wish| wish.expected.members = members));
        let cards = [
            Some(Card::USUAL),
            Card::smallest_for(CardMemory::of(&self.plan).whole_bytes),
        ]
        .into_iter()
        .flatten();
        let cards = cards.map(|card| {
            with(format!("--card {}", card.name), &|wish| {
                wish.expected.cards = Some(card.into())
            })
        });
        let is_preset = self.plan.from.is_none();
        let smaller =
            ModelConfig::presets().take_while(|(name, _)| is_preset && !name.eq_ignore_ascii_case(&wish.model));
        let mut models: Vec<Change> = smaller
            .map(|(name, _)| with(format!("--model {name}"), &|wish| wish.model = name.to_owned()))
            .collect();
        models.reverse();
        let lora = (!is_preset).then(|| with("--lora".to_owned(), &|wish| wish.lora = true));
        // A smaller model does not make up for a short text.
        models.retain(|_| most == self.tokens());
        let traffic = wish.expected.max_daily_traffic.map(|_| {
            let gigabytes = self.rounds.daily_traffic().div_ceil(GIGABYTE);
            with(format!("--max-traffic {gigabytes}GB/day"), &|wish| {
                wish.expected.max_daily_traffic = Some(gigabytes * GIGABYTE)
            })
        });
        [
            Vec::from_iter(traffic),
            tokens.collect(),
            lines.into(),
            members.collect(),
            cards.collect(),
            models,
            Vec::from_iter(lora),
        ]
    }

    fn first_that_works(&self, changes: Vec<Change>) -> Option<String> {
        changes.into_iter().find_map(|(option, wish)| {
            let subject = match wish.model == self.wish.model && wish.lora == self.wish.lora {
                true => self.subject.clone(),
                false => Subject::open(&wish, SURVEYED).ok()?,
            };
            let recipe = Self::choose(&wish, &subject)
                .ok()
                .filter(|recipe| recipe.obstacle().is_none())?;
            Some(format!("{option} ({})", time(recipe.forecast().ok()?.days? * DAY)))
        })
    }
}
