//! Compares a run with one computer that trains alone to the same loss, and is free to choose its model.

use super::card::Card;
use super::efficiency::likely_range;
use super::sizes::{self, Preset};
use super::{Alone, DAY, Forecast, Machine, ends, range_of_days};
use crate::run_file::{RunPlan, Workload};

/// A model that the computer could train.
struct Choice {
    preset: Option<&'static str>,
    params: usize,
    /// The time for a token, as a multiple of that of the run's model on the members' fastest card.
    slowness: f64,
}

impl Alone {
    /// Compares the run with a computer that has this card. Returns `None` if the run does not end.
    pub(super) fn with(card: Card, plan: &RunPlan, machine: &Machine, run: &Forecast) -> Option<Self> {
        let (days, factor) = run.days.zip(run.token_factor).filter(|_| run.meets_deadline)?;
        let ends = (ends::start_secs(plan, 1, machine) + ends::end_secs(1, machine)) / DAY;
        let tokens = plan.tokens_to_come()? as f64;
        let token_days = (run.days_alone? - ends) / tokens;
        let (params, choices) = (plan.param_count(), choices(card, plan, machine));
        let soonest = |factor: f64| {
            let loss = sizes::loss(params, tokens / factor);
            let timed = choices.iter().map(|choice| {
                let needed = choice
                    .preset
                    .map_or(tokens / factor, |_| sizes::tokens_for(choice.params, loss));
                (ends + needed * token_days * choice.slowness, choice.preset)
            });
            timed.min_by(|one, other| one.0.total_cmp(&other.0))
        };
        let (likely, preset) = soonest(factor)?;
        let [lowest, highest] = likely_range(factor);
        let range = [soonest(highest)?.0, soonest(lowest)?.0];
        Some(Self {
            preset,
            days: range,
            speedup: likely / days,
            speedup_range: range.map(|alone| alone / days),
        })
    }

    /// Compares the run with one RTX 4090, if the members' GPUs are all slower, and the run pretrains a large model.
    pub(super) fn with_rtx4090(plan: &RunPlan, machine: &Machine, run: &Forecast) -> Option<Self> {
        let token_secs = |card: Card| card.pace(&plan.workload()).token_secs;
        let is_telling = sizes::is_ranked(plan) && !machine.card.is_cpu();
        (is_telling && token_secs(Card::RTX4090) < token_secs(machine.card))
            .then(|| Self::with(Card::RTX4090, plan, machine, run))?
    }

    /// Returns whether the computer is faster than the members, even if they learn as well as can be hoped.
    pub(super) fn wins(&self) -> bool {
        self.speedup_range[1] <= 1.0
    }

    /// Returns words such as `46 to 104 days with the preset 1b`.
    pub(super) fn time_in_words(&self) -> String {
        let preset = self.preset.map(|name| format!(" with the preset `{name}`"));
        range_of_days(self.days) + preset.as_deref().unwrap_or_default()
    }

    /// Returns the comparison as a sentence that begins with the name of the `computer`.
    pub fn in_words(&self, computer: &str) -> String {
        let [least, most] = self.speedup_range.map(times);
        let range = (least != most).then(|| format!("{least} to {most}; "));
        format!(
            "{computer} alone would take {} to the same loss, so the run is about {} times as fast ({}extrapolated).",
            self.time_in_words(),
            times(self.speedup),
            range.unwrap_or_default()
        )
    }
}

/// Writes a ratio so that a small one does not become 0.
pub fn times(ratio: f64) -> String {
    match ratio {
        ..0.095 => format!("{ratio:.2}"),
        _ => format!("{ratio:.1}"),
    }
}

/// Lists the run's own model, and the presets that the card holds, with the run's vocabulary and context.
fn choices(card: Card, plan: &RunPlan, machine: &Machine) -> Vec<Choice> {
    let own = plan.workload();
    let own_secs = machine.card.pace(&own).token_secs;
    let choice = |preset, work: &Workload| Choice {
        preset,
        params: work.param_count(),
        slowness: card.pace(work).token_secs / own_secs,
    };
    let mut all = vec![choice(None, &own)];
    if sizes::is_ranked(plan) {
        for preset in Preset::ranked() {
            let work = Workload::new((&preset.model(plan.model.vocab_size())).into(), None, &plan.training);
            if card.trains_whole(&work) && !sizes::is_same_size(work.param_count(), own.param_count()) {
                all.push(choice(Some(preset.name), &work));
            }
        }
    }
    all
}
