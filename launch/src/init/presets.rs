//! Finds the preset from which a run's members learn most in their time: for a founder who names no model, and as advice
//! for one who does. Each preset gets the recipe that `murmur init --days` would write.

use anyhow::Result;
use observer::output::{Bytes, count, thousands, time};
use serde::Serialize;

use super::subject::Subject;
use super::{Length, Recipe, SMALLEST_PRESET, TextFacts, WEEK, Wish};
use crate::forecast::card::{Card, CardMemory, Cards};
use crate::forecast::rounds::TOKENS_PER_PARAMETER;
use crate::forecast::sizes::{self, Preset};
use crate::forecast::text::SURVEYED;
use crate::forecast::{DAY, Expected, Forecast};
use crate::run_file::{RunPlan, two_digits};

/// A smaller model is cheaper to join and to use, so it wins unless its estimated loss is higher by this much.
const TIE: f64 = 0.01;
/// Another preset is named if its estimated loss is lower by this much.
const CLEARLY_BETTER: f64 = 0.05;
/// A large preset needs so many tokens for each parameter. With a short text, the law would always prefer the largest.
const LEAST_LENGTH: f64 = 5.0;
/// A model that the law does not rank is too small from so many tokens for each parameter on.
const OVERTRAINED: f64 = 200.0;

impl Recipe {
    /// Returns the settings for a wish. Chooses the model first, if the wish names none.
    ///
    /// # Errors
    /// The model or the text cannot be read, or the run could not work (exit code 2).
    pub fn new(wish: &Wish) -> Result<Self> {
        if wish.names_model {
            return Self::for_model(wish);
        }
        let is_for_cpus = !wish.has_gpu && matches!(wish.length, Length::Days(days) if days * DAY < WEEK);
        let mut with_cards = wish.clone();
        let likely = if is_for_cpus { Card::CPU } else { Card::USUAL };
        with_cards.expected.cards.get_or_insert(likely.into());
        // If no preset can work, the smallest one explains why.
        let (model, reason) = choose(&with_cards).unwrap_or_else(|| {
            let reason = format!("Murmur chose the preset `{SMALLEST_PRESET}`, its smallest new model, because the days suffice for none.");
            (SMALLEST_PRESET, reason)
        });
        let mut recipe = Self::for_model(&Wish {
            model: model.to_owned(),
            ..wish.clone()
        })?;
        recipe.model_reason = Some(reason);
        Ok(recipe)
    }
}

/// A preset with the run that fills the days.
#[derive(Clone, Copy)]
struct Candidate {
    name: &'static str,
    params: usize,
    tokens: u64,
    /// The tokens with which one computer would learn as much.
    worth: f64,
}

impl Candidate {
    fn loss(&self) -> f64 {
        sizes::loss(self.params, self.worth)
    }

    fn length(&self) -> f64 {
        self.worth / self.params as f64
    }
}

/// The members, the days and the text for which presets are compared.
#[derive(Clone)]
struct Contest {
    /// It names the cards and the days. Its model is not used.
    wish: Wish,
    vocab_size: usize,
    text: TextFacts,
    /// The measured speed of the first card, divided by its estimate.
    efficiency: Option<f64>,
}

impl Contest {
    fn of(wish: &Wish, subject: Subject) -> Self {
        Self {
            wish: wish.clone(),
            vocab_size: subject.plan.model.vocab_size(),
            text: subject.text,
            efficiency: None,
        }
    }

    fn cards(&self) -> &[Card] {
        self.wish.expected.cards.as_ref().map_or(&[Card::USUAL], Cards::all)
    }

    /// Plans the run of a preset, or says what prevents it.
    fn candidate(&self, preset: &Preset) -> Result<Candidate, String> {
        let said = |error: anyhow::Error| error.to_string();
        let subject = Subject::unread(&preset.model(self.vocab_size), &self.wish, &self.text).map_err(said)?;
        let usual_tokens = TOKENS_PER_PARAMETER * subject.plan.param_count() as u64;
        let mut usual = Recipe::with_tokens(&self.wish, &subject, usual_tokens).map_err(said)?;
        let work = usual.plan.workload();
        if let Some(card) = self.cards().iter().find(|card| !card.trains_whole(&work)) {
            let needed = match card.is_cpu() {
                true => usual.memory_on_cpu(),
                false => CardMemory::of_work(&work).whole_bytes,
            };
            return Err(format!("it needs {}, too much for {}", Bytes(needed), card.in_words()));
        }
        let estimate = 1.0 / self.cards()[0].pace(&work).token_secs;
        usual.wish.expected.tokens_per_sec = self.efficiency.map(|efficiency| efficiency * estimate);
        let recipe = usual.with_length().map_err(said)?;
        recipe.obstacle().map_or(Ok(()), Err)?;
        let forecast = recipe.forecast().map_err(said)?;
        if recipe.is_late(&forecast) {
            return Err("it would not end in time".to_owned());
        }
        Ok(Candidate {
            name: preset.name,
            params: recipe.plan.param_count(),
            tokens: recipe.tokens(),
            worth: recipe.tokens() as f64 / forecast.token_factor.unwrap_or(1.0),
        })
    }

    /// Returns the best preset that the law ranks, and why the next larger one is not chosen.
    fn best_ranked(&self) -> Option<(Candidate, Option<String>)> {
        let long_enough = |one: Candidate| match one.length() >= LEAST_LENGTH {
            true => Ok(one),
            false => Err("it would get too few tokens".to_owned()),
        };
        let (mut all, mut lowest) = (Vec::new(), f64::INFINITY);
        for preset in Vec::from_iter(Preset::ranked()).iter().rev() {
            let one = self.candidate(preset).and_then(long_enough);
            let loss = one.as_ref().ok().map(Candidate::loss);
            // Still smaller presets would be worse.
            if loss > Some(lowest + CLEARLY_BETTER) {
                break;
            }
            lowest = lowest.min(loss.unwrap_or(lowest));
            all.insert(0, (preset.name, one));
        }
        let mut possible = all.iter().filter_map(|(_, one)| one.as_ref().ok());
        let best = *possible.find(|one| one.loss() <= lowest + TIE)?;
        let next = all.iter().skip_while(|(name, _)| *name != best.name).nth(1);
        let larger = next.map(|(name, one)| match one {
            Ok(_) => format!("The larger `{name}` would not be clearly better."),
            Err(why) => format!("`{name}` is too large: {why}."),
        });
        Some((best, larger))
    }

    /// Returns the small preset that comes nearest to the usual tokens for each parameter.
    fn best_small(&self) -> Option<Candidate> {
        let distance = |one: &Candidate| (one.length() / TOKENS_PER_PARAMETER as f64).ln().abs();
        let all = Preset::small().filter_map(|preset| self.candidate(&preset).ok());
        all.min_by(|one, other| distance(one).total_cmp(&distance(other)))
    }

    /// Lists the contests that remain if the members with the least memory stay out, one size after the other.
    fn with_larger_cards(&self) -> impl Iterator<Item = Self> {
        std::iter::successors(self.without_smallest_cards(), Self::without_smallest_cards)
    }

    fn without_smallest_cards(&self) -> Option<Self> {
        let larger = self.wish.expected.cards.as_ref()?.without_smallest()?;
        let mut rest = self.clone();
        let expected = &mut rest.wish.expected;
        expected.members = expected.members * larger.all().len() / self.cards().len();
        expected.cards = Some(larger);
        (expected.members > 0).then_some(rest)
    }
}

/// Returns the preset for a wish that names its cards and days, and the reason. Returns `None` if no preset can work.
fn choose(wish: &Wish) -> Option<(&'static str, String)> {
    // Large and small presets have different tokenizers, so each kind measures the text for itself.
    let contest = |first: Preset| {
        let wish = Wish {
            model: first.name.to_owned(),
            ..wish.clone()
        };
        Some(Contest::of(&wish, Subject::open(&wish, SURVEYED).ok()?))
    };
    let (best, why) = match Preset::ranked()
        .next()
        .and_then(contest)
        .and_then(|large| large.best_ranked())
    {
        Some((best, larger)) => {
            let larger = larger.map(|why| format!(" {why}")).unwrap_or_default();
            (
                best,
                format!("It should learn most with these members, days and text.{larger}"),
            )
        }
        None => (
            contest(Preset::small().next()?)?.best_small()?,
            format!(
                "These members, days and text allow only a small model, and this one comes nearest to the usual {TOKENS_PER_PARAMETER} tokens for each parameter."
            ),
        ),
    };
    let params = thousands(best.params as u64);
    let reason = format!(
        "Murmur chose the preset `{}`, a new model of {params} parameters. {why}",
        best.name
    );
    Some((best.name, reason))
}

/// A preset that should be clearly better than a run's model after the same time.
#[derive(Debug, Serialize)]
pub struct BetterModel {
    preset: &'static str,
    tokens: u64,
    /// The members that would train it, and their cards. They are fewer than the run's if the smaller GPUs stay out.
    members: usize,
    card: String,
    /// The advice in words.
    pub what: String,
    #[serde(skip)]
    pub is_for_all: bool,
}

impl BetterModel {
    /// Lists a better preset for all members, and a still better one for those with larger GPUs, as far as there are any.
    /// `text_tokens` is the size of the text, if that is known.
    pub fn all(plan: &RunPlan, expected: &Expected, forecast: &Forecast, text_tokens: Option<u64>) -> Vec<Self> {
        let Some((whole, mut to_beat)) = contest_with(plan, expected, forecast, text_tokens) else {
            return Vec::new();
        };
        let mut all = Vec::new();
        for contest in std::iter::once(whole.clone()).chain(whole.with_larger_cards()) {
            let Some((best, _)) = contest.best_ranked() else {
                continue;
            };
            if best.loss() + CLEARLY_BETTER <= to_beat && !sizes::is_same_size(best.params, plan.param_count()) {
                to_beat = best.loss();
                all.push(Self::of(best, &contest, forecast));
            }
        }
        all
    }

    fn of(best: Candidate, contest: &Contest, run: &Forecast) -> Self {
        let expected = &contest.wish.expected;
        let (name, members, days) = (best.name, expected.members, run.days.unwrap_or_default());
        let card = expected.cards.as_ref().map(Cards::spelled).unwrap_or_default();
        let is_for_all = members == run.members;
        let (who, crowd) = match is_for_all {
            true => (String::new(), String::new()),
            false => (
                format!(
                    ", even if only the larger GPUs train ({})",
                    count(members as u64, "member")
                ),
                format!(" --members {members} --card '{card}'"),
            ),
        };
        let validators = expected.validators.map(|count| format!(" --validators {count}"));
        let crowd = crowd + &validators.unwrap_or_default();
        let text = if contest.text.tokens.is_none() {
            " That needs enough text."
        } else {
            ""
        };
        let what = format!(
            "In the same {}, the preset `{name}` should give a clearly better model{who}, with {} (extrapolated).{text} To plan it, give `murmur init` the options --model {name} --days {}{crowd}.",
            time(days * DAY),
            count(best.tokens, "token"),
            two_digits(days)
        );
        Self {
            preset: name,
            tokens: best.tokens,
            members,
            card,
            what,
            is_for_all,
        }
    }
}

/// Returns the contest for a run's members, time, vocabulary and context, and the estimated loss of the run's own model.
/// Returns `None` if the law cannot tell whether a preset is better.
fn contest_with(
    plan: &RunPlan,
    expected: &Expected,
    forecast: &Forecast,
    text_tokens: Option<u64>,
) -> Option<(Contest, f64)> {
    let is_comparable = sizes::is_new(plan) && forecast.meets_deadline;
    let days = forecast
        .days
        .filter(|days| is_comparable && Length::DAYS.contains(days))?;
    let worth = plan.planned_tokens()? as f64 / forecast.token_factor?;
    let loss = match sizes::is_ranked(plan) {
        true => sizes::loss(plan.param_count(), worth),
        false => (worth >= OVERTRAINED * plan.param_count() as f64).then_some(f64::INFINITY)?,
    };
    let cards = expected.cards.clone().unwrap_or(expected.machine(plan).card.into());
    let token_secs = cards.all()[0].pace(&plan.workload()).token_secs;
    let members = Expected {
        members: forecast.members,
        cards: Some(cards),
        tokens_per_sec: None,
        ..expected.clone()
    };
    let contest = Contest {
        wish: Wish::for_days(days, members, plan.is_open),
        vocab_size: plan.model.vocab_size(),
        text: TextFacts::of_size(text_tokens, plan.training.seq_len),
        efficiency: expected.tokens_per_sec.map(|speed| speed * token_secs),
    };
    Some((contest, loss))
}
