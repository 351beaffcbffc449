//! Describes what hinders the model's learning, for the peer's health. [`Lineage`] judges the losses.

use coordinatorless::chain::charter::Charter;
use coordinatorless::types::Round;
use observer::health::{Cause, Diagnosis};
use observer::sets::SetStatus;
use trainer::config::{ScheduleConfig, ScheduleShape};

use super::context::RunContext;
use super::divergence::{Lineage, Trend};

/// Up to this many passes, repeated text is almost as good as new text (Muennighoff et al., arXiv 2305.16264).
const USEFUL_PASSES: u64 = 4;

/// Something that hinders the model's learning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    Exploded,
    WorseThanStart,
    Overfits,
    Rises,
    TextRepeats,
    ScheduleOver,
    /// Audits seldom come to a verdict, so false updates may enter the model.
    FewVerdicts,
}

/// The losses that a peer has measured, and the run's figures by which it judges them.
#[derive(Debug, Default)]
pub struct Learning {
    pub lineage: Lineage,
    /// Tokens in one pass over the training text.
    text_tokens: u64,
    /// Tokens of the run's predecessors, which may have read other text.
    inherited_tokens: u64,
    /// The data sets, if the run has several.
    sets: Vec<SetStatus>,
    /// Tokens after which the learning rate stays at its lowest. `None` if the rate never falls.
    schedule_tokens: Option<u64>,
    /// Counted tokens that rollbacks have taken out of the model.
    discarded_tokens: u64,
    /// Whether the run repairs a ruined model by itself.
    pub self_repair: bool,
    /// Whether the run ends by itself.
    pub has_end: bool,
}

fn schedule_tokens(schedule: &ScheduleConfig) -> Option<u64> {
    (schedule.shape != ScheduleShape::Constant).then_some(schedule.total_tokens)
}

impl Learning {
    pub fn new(context: &RunContext) -> Self {
        let (data, schedule) = (&context.config.data, &context.training.schedule);
        Self {
            text_tokens: data.sequences.saturating_mul(u64::from(data.seq_len)),
            inherited_tokens: context.config.inherited_tokens(),
            schedule_tokens: schedule_tokens(schedule),
            self_repair: context.config.to_typed().steering.self_repair,
            has_end: context.config.end_tokens().is_some(),
            ..Self::default()
        }
    }

    /// Takes the present schedule, and the tokens that rollbacks have discarded.
    pub fn follow(&mut self, schedule: &ScheduleConfig, charter: &Charter) {
        self.schedule_tokens = schedule_tokens(schedule);
        self.discarded_tokens = charter.discarded_tokens(Round(u64::MAX));
    }

    /// Takes note of how far the run has read its data sets.
    pub fn has_read(&mut self, sets: &[SetStatus]) {
        sets.clone_into(&mut self.sets);
    }

    /// Adds the model's troubles to `health`, and returns them. `tokens` is what the run has trained on.
    ///
    /// Only an exploded loss and a model that is worse than at its start end the state "healthy". With the other troubles,
    /// the run may be as its creator wants it. So may a successor, whose loss goes up for a while if it raises the rate.
    pub fn judge(&self, tokens: u64, health: &mut Diagnosis) -> Vec<Trouble> {
        let of_loss = self.of_loss();
        let troubles = [
            self.of_start()
                .filter(|_| !matches!(of_loss, Some((Trouble::Exploded, _)))),
            of_loss,
            self.of_text(tokens),
            self.of_schedule(tokens.saturating_sub(self.discarded_tokens)),
        ];
        let mut found = Vec::new();
        for (trouble, text) in troubles.into_iter().flatten() {
            let grave = match trouble {
                Trouble::Exploded => Some(Cause::LossExploded),
                Trouble::WorseThanStart if self.inherited_tokens == 0 => Some(Cause::WorseThanStart),
                _ => None,
            };
            if let Some(cause) = grave.filter(|_| health.cause == Cause::Healthy) {
                *health = Diagnosis { cause, text };
            } else {
                health.text = format!("{} {text}", health.text);
            }
            found.push(trouble);
        }
        found
    }

    /// Compares the model with the run's first, on the sets that the run trains on now.
    fn of_start(&self) -> Option<(Trouble, String)> {
        let is_trained = |name: &str| self.sets.iter().all(|set| set.name != name || set.share > 0.0);
        let (name, course) = self
            .lineage
            .summary()
            .sets
            .into_iter()
            .find(|(name, course)| course.first.round == 0 && course.is_worse() && is_trained(name))?;
        let which = if self.sets.is_empty() {
            String::new()
        } else {
            format!(" on the text {name}")
        };
        let text = format!(
            "The model is worse than at its start: its held-out loss{which} is {}, and was {}. If that lasts, the run needs a lower training.optimizer.lr: see `murmur propose --help`.",
            course.latest, course.first
        );
        Some((Trouble::WorseThanStart, text))
    }

    fn of_loss(&self) -> Option<(Trouble, String)> {
        let latest = self.lineage.latest()?;
        let loss = if latest.is_finite() {
            latest.mean()
        } else {
            f64::INFINITY
        };
        let (trouble, best, meaning) = match self.lineage.trend()? {
            Trend::Exploded => return Some((Trouble::Exploded, self.explosion(loss))),
            Trend::Overfits(best) => (
                Trouble::Overfits,
                best,
                "The model overfits: it learns its text by heart. The run needs more text, or a smaller model.",
            ),
            Trend::Rises(best) => (Trouble::Rises, best, "The run's learning rate may be too high."),
        };
        let (then, now) = best.common_means(latest);
        let text = format!(
            "The held-out loss has risen from {then:.2} in round {} to {now:.2}. {meaning}",
            best.of.round
        );
        Some((trouble, text))
    }

    fn explosion(&self, loss: f64) -> String {
        let remedy = if self.self_repair {
            "The peers vote to go back to the last good model, with a lower learning rate. Keep this one running."
        } else {
            "The run needs a lower learning rate and an earlier model: see `murmur propose --help`."
        };
        format!(
            "The model's loss has exploded: it is {loss:.1} on held-out text, and guessing gives {:.1}. {remedy}",
            self.lineage.guess
        )
    }

    fn of_text(&self, tokens: u64) -> Option<(Trouble, String)> {
        if !self.sets.is_empty() {
            return self.of_sets();
        }
        let passes = tokens
            .saturating_sub(self.inherited_tokens)
            .checked_div(self.text_tokens)
            .filter(|passes| *passes > USEFUL_PASSES)?;
        let text = format!("The run has read its text {passes} times, and learns less each time. It needs more text.");
        Some((Trouble::TextRepeats, text))
    }

    fn of_sets(&self) -> Option<(Trouble, String)> {
        let used = self.sets.iter().filter(|set| set.share > 0.0);
        let (passes, name) = used.map(|set| (set.epochs as u64, &set.name)).max()?;
        let text = format!(
            "The run has read its text {name} {passes} times, and learns less each time. It needs more text, or a lower weight for this one."
        );
        (passes > USEFUL_PASSES).then_some((Trouble::TextRepeats, text))
    }

    fn of_schedule(&self, tokens: u64) -> Option<(Trouble, String)> {
        self.schedule_tokens.filter(|total| tokens > *total)?;
        let advice = match self.has_end {
            true => "It trains on until its end_tokens.",
            false => "You can export the model and stop.",
        };
        let text = format!("The run has passed its total_tokens, so the learning rate stays at its lowest. {advice}");
        Some((Trouble::ScheduleOver, text))
    }
}

#[cfg(test)]
mod tests {
    use super::super::divergence::{Measurement, Subject};
    use super::*;

    fn measurement(round: u64, held_out: &[f64], training: Option<f64>) -> Measurement {
        let of = Subject {
            round,
            training,
            ..Subject::default()
        };
        let names = ["main", "code"].map(str::to_owned);
        Measurement::new(of, names.into_iter().zip(held_out.iter().copied()), true)
    }

    /// Each evaluation has a round, a held-out loss and a training loss.
    fn lineage(evaluations: &[(u64, f64, f64)]) -> Lineage {
        let models = evaluations
            .iter()
            .map(|&(round, held_out, training)| measurement(round, &[held_out], Some(training)));
        Lineage::new(models.collect(), 256)
    }

    /// Judges a healthy peer of a run with 256 kinds of token, a text of 1,000 tokens and a schedule of 8,000.
    fn after(tokens: u64, evaluations: &[(u64, f64, f64)]) -> (Vec<Trouble>, Diagnosis) {
        let learning = Learning {
            lineage: lineage(evaluations),
            text_tokens: 1000,
            schedule_tokens: Some(8000),
            ..Learning::default()
        };
        let mut health = Diagnosis {
            cause: Cause::Healthy,
            text: "Healthy.".to_owned(),
        };
        (learning.judge(tokens, &mut health), health)
    }

    #[test]
    fn an_exploded_loss_is_not_healthy_until_it_has_fallen_again() {
        for loss in [150.0, f64::INFINITY, f64::NAN] {
            let (troubles, health) = after(0, &[(1, 3.0, 3.0), (2, loss, 3.0)]);
            assert_eq!((troubles, health.cause), (vec![Trouble::Exploded], Cause::LossExploded));
            assert!(health.text.starts_with("The model's loss has exploded"), "{health:?}");
            assert_eq!(after(0, &[(1, loss, 3.0), (2, 3.0, 3.0)]).0, []);
        }
        assert_eq!(
            after(0, &[(1, 5.7, 5.7)]).1.text,
            "Healthy.",
            "a new model only guesses"
        );
    }

    #[test]
    fn a_lasting_rise_is_named_with_its_cause_and_a_spike_is_not() {
        let rise = |training| {
            [
                (1, 2.0, 1.9),
                (2, 2.2, training),
                (3, 2.3, training),
                (4, 2.4, training),
            ]
        };
        let (troubles, health) = after(0, &rise(1.0));
        assert_eq!((troubles, health.cause), (vec![Trouble::Overfits], Cause::Healthy));
        assert!(health.text.contains("from 2.00 in round 1 to 2.40"), "{health:?}");
        assert_eq!(after(0, &rise(2.5)).0, [Trouble::Rises]);
        assert_eq!(after(0, &rise(1.0)[..3]).0, []);
        let recovered = (5, 2.05, 1.0);
        assert_eq!(after(0, &[&rise(1.0)[..], &[recovered]].concat()).0, []);
    }

    #[test]
    fn a_worse_model_is_named_until_it_recovers_is_rolled_back_or_leaves_the_text() {
        let with = |latest| Learning {
            lineage: lineage(&[(0, 3.84, 3.84), (2, latest, latest)]),
            ..Learning::default()
        };
        let mut health = after(0, &[]).1;
        assert_eq!(with(3.85).judge(0, &mut health), []);
        assert_eq!(with(3.93).judge(0, &mut health), [Trouble::WorseThanStart]);
        assert!(health.cause == Cause::WorseThanStart && health.text.contains("3.9300 after round 2, and was 3.8400"));
        assert_eq!(
            Learning {
                lineage: lineage(&[(0, 3.84, 3.84)]),
                ..with(3.93)
            }
            .of_start(),
            None
        );
        let dropped = SetStatus {
            name: "main".to_owned(),
            ..SetStatus::default()
        };
        assert_eq!(
            Learning {
                sets: vec![dropped],
                ..with(3.93)
            }
            .of_start(),
            None
        );
    }

    #[test]
    fn several_texts_are_judged_by_their_own_epochs_and_losses() {
        let set = |name: &str, share, epochs| {
            let mut set = SetStatus::default();
            (set.name, set.share, set.epochs) = (name.to_owned(), share, epochs);
            set
        };
        let mut learning = Learning {
            text_tokens: 1000,
            ..Learning::default()
        };
        learning.has_read(&[set("main", 0.0, 9.0), set("code", 1.0, 4.9)]);
        assert_eq!(learning.of_text(50_000), None, "the repeated text has left the mix");
        learning.has_read(&[set("main", 0.9, 0.1), set("code", 0.1, 6.5)]);
        assert!(learning.of_text(10).unwrap().1.contains("its text code 6 times"));

        let mut models = vec![measurement(1, &[2.0], None)];
        models.extend((2..6).map(|round| measurement(round, &[2.0, 4.0], None)));
        learning.lineage = Lineage::new(models.clone(), 256);
        assert_eq!(learning.of_loss(), None, "a harder mix is no rise");
        models.extend((6..9).map(|round| measurement(round, &[2.5, 4.5], None)));
        learning.lineage = Lineage::new(models, 256);
        assert_eq!(learning.of_loss().map(|(trouble, _)| trouble), Some(Trouble::Rises));
    }

    #[test]
    fn only_a_run_without_an_end_is_told_to_stop_after_its_schedule() {
        for has_end in [false, true] {
            let learning = Learning {
                schedule_tokens: Some(1),
                has_end,
                ..Learning::default()
            };
            assert_eq!(learning.of_schedule(2).unwrap().1.contains("stop"), !has_end);
        }
    }

    #[test]
    fn repeated_text_and_the_end_of_the_schedule_are_named() {
        assert_eq!(after(4999, &[]).0, []);
        assert_eq!(after(8000, &[]).0, [Trouble::TextRepeats]);
        let (troubles, health) = after(57_000, &[]);
        assert_eq!(troubles, [Trouble::TextRepeats, Trouble::ScheduleOver]);
        assert!(health.text.contains("its text 57 times"), "{health:?}");
    }
}
