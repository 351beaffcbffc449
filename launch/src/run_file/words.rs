//! Describes a planned run, and warns of settings that do not suit its model.

use observer::output::{Bytes, count, thousands};
use trainer::config::OptimizerKind;

use super::{LARGE_MODEL, RunPlan, memory_for_audits, memory_of};
use crate::trainer_config::after_rounds;

impl RunPlan {
    /// Says in one line what the run trains.
    pub(crate) fn subject_in_words(&self) -> String {
        let what = match (self.fine_tuning, &self.from) {
            _ if self.adapters().is_some() => "trains adapters for it",
            _ if self.predecessor.is_some() => "trains it further",
            (Some(_), _) => "fine-tunes it",
            (None, Some(_)) => "trains it as a new one, because its weights look random",
            (None, None) => "trains it from random weights",
        };
        let model = &self.model;
        let audits = memory_for_audits(model, &self.training).map_or(String::new(), |bytes| {
            format!(", and takes {} more for audits if that is free", Bytes(bytes))
        });
        format!(
            "The model has {} parameters, and the run {what}. That needs about {} of memory on a CPU{audits}.",
            thousands(self.param_count() as u64),
            Bytes(memory_of(model, &self.training))
        )
    }

    /// Returns a warning if the settings are far from those that suit the model.
    pub(crate) fn warning_of_settings(&self) -> Option<String> {
        let Some(fine_tuning) = self.fine_tuning else {
            return self.toy_warning();
        };
        let (optimizer, suitable) = (&self.training.optimizer, fine_tuning.rate(&self.training));
        let is_too_high = optimizer.lr > 5.0 * suitable && Some(optimizer.lr) != self.first_chat_rate();
        (optimizer.kind != OptimizerKind::Sgd && is_too_high).then(|| {
            format!(
                "training.optimizer.lr = {} may spoil this trained model. Leave the setting out to get {suitable}.",
                optimizer.lr
            )
        })
    }

    /// Returns a warning if a large new model has defaults that suit only the demo.
    fn toy_warning(&self) -> Option<String> {
        let (schedule, lacks) = (&self.training.schedule, |key| !self.choices.names(key));
        let is_short = lacks("training.schedule.total_tokens") && self.scheduled_tokens().is_some();
        let faults = [
            lacks("tokenizer").then(|| "reads single bytes".to_owned()),
            lacks("training.seq_len").then(|| format!("sees {} tokens at a time", self.training.seq_len)),
            is_short.then(|| format!("is planned for {}", count(schedule.total_tokens, "token"))),
        ];
        let faults: Vec<String> = faults.into_iter().flatten().collect();
        let is_new = self.from.is_none() && self.predecessor.is_none();
        (is_new && self.model.param_count() >= LARGE_MODEL && !faults.is_empty()).then(|| {
            format!(
                "This model has the demo's defaults, so it will learn little: it {}. `murmur init` writes a run file that suits its size.",
                faults.join(", and ")
            )
        })
    }

    /// Describes the course of the outer learning rate and of `beta` in a run of so many rounds.
    pub(crate) fn rates_in_words(&self, rounds: Option<u64>) -> String {
        let training = after_rounds(&self.training, self.predecessor.unwrap_or_default().trained_rounds);
        let short = |value: f64| (value * 1e4).round() / 1e4;
        let mut text = format!("outer_lr = {}", short(training.outer_lr));
        if training.compression.codec().is_sparse() {
            text += &format!(" and compression.beta = {}", short(training.compression.beta));
        }
        if let Some(late) = training.late {
            let round = rounds.map_or(late.round, |rounds| rounds.min(late.round));
            let (outer_lr, beta) = training.outer_lr_and_beta(round);
            text += &format!(
                " at first, and with {outer_lr:.1} and {beta:.2} by round {}",
                thousands(round)
            );
        }
        text
    }
}
