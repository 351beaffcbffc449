//! Judges whether the run's model still learns, for the peer's health. It trusts only the held-out loss that this peer
//! has measured. The training loss, which members report, only tells two kinds of rise apart.

use std::path::PathBuf;

use coordinatorless::chain::charter::Charter;
use coordinatorless::types::Round;
use observer::health::{Cause, Diagnosis};
use observer::held_out::HeldOutLosses;
use observer::peer_dir::{PeerDir, write_whole};
use observer::sets::SetStatus;
use serde::{Deserialize, Serialize};
use trainer::config::{ScheduleConfig, ScheduleShape};

use super::context::RunContext;
use super::ruin::EXPLODED;

/// The held-out loss has risen if it exceeds its best value by this much. That is a perplexity higher by 10%.
const RISE: f64 = 0.1;
/// A rise counts after this many evaluations in a row, because short spikes are normal.
const LASTING: u32 = 3;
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

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Losses {
    round: u64,
    held_out: f64,
    training: Option<f64>,
    /// The first batch of the stage, whose weights give the mean over several data sets.
    #[serde(default)]
    stage: u64,
}

/// The losses that a peer has measured, and the run's figures by which it judges them.
#[derive(Debug, Default)]
pub struct Learning {
    /// The loss of a model that finds all tokens equally likely.
    guess: f64,
    /// Tokens in one pass over the training text.
    text_tokens: u64,
    /// Tokens of the run's predecessors, which may have read other text.
    inherited_tokens: u64,
    /// The data sets, if the run has several.
    sets: Vec<SetStatus>,
    /// The first batch of the present stage.
    stage: u64,
    /// Tokens after which the learning rate stays at its lowest. `None` if the rate never falls.
    schedule_tokens: Option<u64>,
    /// Counted tokens that rollbacks have taken out of the model.
    discarded_tokens: u64,
    /// The evaluation with the lowest held-out loss, and the last one.
    seen: Option<(Losses, Losses)>,
    /// The first and the latest loss on each data set.
    losses: HeldOutLosses,
    /// The round of the last rollback. Losses up to it belong to discarded models.
    restored: u64,
    /// Whether the run repairs a ruined model by itself.
    pub self_repair: bool,
    /// Evaluations in a row that were well above the best.
    worse: u32,
    /// The file with the best evaluation. Without it, a restarted peer would take a risen loss for the best one.
    file: Option<PathBuf>,
}

fn schedule_tokens(schedule: &ScheduleConfig) -> Option<u64> {
    (schedule.shape != ScheduleShape::Constant).then_some(schedule.total_tokens)
}

impl Learning {
    pub fn open(context: &RunContext, dir: &PeerDir) -> Self {
        let (data, schedule) = (&context.config.data, &context.training.schedule);
        Self {
            guess: (context.model.vocab_size as f64).ln(),
            text_tokens: data.sequences.saturating_mul(u64::from(data.seq_len)),
            inherited_tokens: context.config.inherited_tokens(),
            schedule_tokens: schedule_tokens(schedule),
            self_repair: context.config.to_typed().steering.self_repair,
            losses: HeldOutLosses::read(dir.path()).unwrap_or_default(),
            ..Self::remembering(dir.path().join("best-loss.json"))
        }
    }

    /// Takes the present schedule. After a rollback, forgets the losses of the discarded models.
    pub fn follow(&mut self, schedule: &ScheduleConfig, charter: &Charter) {
        self.schedule_tokens = schedule_tokens(schedule);
        self.discarded_tokens = charter.discarded_tokens(Round(u64::MAX));
        let restored = charter.passed().iter().rfind(|one| one.restore.is_some());
        self.restored = restored.map_or(0, |one| one.round.0);
        if self
            .seen
            .zip(restored)
            .is_some_and(|((_, last), restored)| last.round <= restored.round.0)
        {
            (self.seen, self.worse) = (None, 0);
        }
    }

    fn remembering(file: PathBuf) -> Self {
        let best: Option<Losses> = std::fs::read(&file)
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok());
        Self {
            seen: best.map(|best| (best, best)),
            file: Some(file),
            ..Self::default()
        }
    }

    /// Takes note of how far the run has read its data sets.
    pub fn has_read(&mut self, sets: &[SetStatus]) {
        sets.clone_into(&mut self.sets);
    }

    /// Takes note of the first and the latest losses.
    pub fn measured(&mut self, losses: HeldOutLosses) {
        self.losses = losses;
    }

    /// Names the stage of the next evaluations. The losses of other stages belong to another mix of texts.
    pub fn enter_stage(&mut self, stage: u64) {
        self.stage = stage;
        self.seen = self.seen.filter(|(best, _)| best.stage == stage);
    }

    /// Takes note of an evaluation, and of the training loss at its time.
    pub fn evaluated(&mut self, round: u64, held_out: f64, training: Option<f64>) {
        let new = Losses {
            round,
            held_out,
            training,
            stage: self.stage,
        };
        // After a switch of branch, rounds come again and the earlier losses belong to another model.
        let best = self
            .seen
            .filter(|(best, last)| last.round < round && best.held_out <= held_out)
            .map_or(new, |(best, _)| best);
        self.worse = match held_out > best.held_out + RISE {
            true => self.worse.saturating_add(1),
            false => 0,
        };
        self.seen = Some((best, new));
        if let Some(file) = self.file.as_ref().filter(|_| best.round == round)
            && let Err(error) = write_whole(file, &serde_json::to_vec(&best).unwrap_or_default())
        {
            tracing::warn!("{error:#}");
        }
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
        let (name, course) = self.losses.sets.iter().find(|(name, course)| {
            course.first.round == 0 && course.latest.round > self.restored && course.is_worse() && is_trained(name)
        })?;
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
        let (best, last) = self.seen?;
        if last.held_out.is_nan() || last.held_out > EXPLODED * self.guess {
            let remedy = match self.self_repair {
                true => {
                    "The peers vote to go back to the last good model, with a lower learning rate. Keep this one running."
                }
                false => "The run needs a lower learning rate and an earlier model: see `murmur propose --help`.",
            };
            let text = format!(
                "The model's loss has exploded: it is {:.1} on held-out text, and guessing gives {:.1}. {remedy}",
                last.held_out, self.guess
            );
            return Some((Trouble::Exploded, text));
        }
        if self.worse < LASTING {
            return None;
        }
        let (trouble, meaning) = match best.training.zip(last.training) {
            Some((then, now)) if now < then => (
                Trouble::Overfits,
                "The model overfits: it learns its text by heart. The run needs more text, or a smaller model.",
            ),
            _ => (Trouble::Rises, "The run's learning rate may be too high."),
        };
        let text = format!(
            "The held-out loss has risen from {:.2} in round {} to {:.2}. {meaning}",
            best.held_out, best.round, last.held_out
        );
        Some((trouble, text))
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
        let text = "The run has passed its total_tokens, so the learning rate stays at its lowest. You can export the model and stop.";
        Some((Trouble::ScheduleOver, text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges a healthy peer of a run with 256 kinds of token, a text of 1,000 tokens and a schedule of 8,000.
    fn after(tokens: u64, evaluations: &[(u64, f64, f64)]) -> (Vec<Trouble>, Diagnosis) {
        let mut learning = Learning {
            guess: 256_f64.ln(),
            text_tokens: 1000,
            schedule_tokens: Some(8000),
            ..Learning::default()
        };
        for &(round, held_out, training) in evaluations {
            learning.evaluated(round, held_out, Some(training));
        }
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
        let (recovered, other_branch) = ((5, 2.05, 1.0), (3, 2.5, 1.0));
        for last in [recovered, other_branch] {
            assert_eq!(after(0, &[&rise(1.0)[..], &[last]].concat()).0, []);
        }
    }

    #[test]
    fn a_worse_model_is_named_until_it_recovers_is_rolled_back_or_leaves_the_text() {
        let with = |latest| {
            let mut learning = Learning::default();
            learning.losses.add("main", 0, 3.84);
            learning.losses.add("main", 2, latest);
            learning
        };
        let mut health = after(0, &[]).1;
        assert_eq!(with(3.85).judge(0, &mut health), []);
        assert_eq!(with(3.93).judge(0, &mut health), [Trouble::WorseThanStart]);
        assert!(health.cause == Cause::WorseThanStart && health.text.contains("3.9300 after round 2, and was 3.8400"));
        assert_eq!(
            Learning {
                restored: 3,
                ..with(3.93)
            }
            .of_start(),
            None
        );
        let mut dropped = SetStatus::default();
        dropped.name = "main".to_owned();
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
    fn a_restarted_peer_remembers_its_best_loss() {
        let folder = tempfile::tempdir().unwrap();
        let start = || Learning {
            guess: 256_f64.ln(),
            ..Learning::remembering(folder.path().join("best"))
        };
        start().evaluated(5, 2.0, Some(1.9));
        let mut learning = start();
        (2..5).for_each(|turn| learning.evaluated(5 * turn, 4.9, Some(0.4)));
        assert_eq!(learning.of_loss().map(|(trouble, _)| trouble), Some(Trouble::Overfits));
    }

    #[test]
    fn several_texts_are_judged_by_their_own_epochs_and_within_one_stage() {
        let set = |name: &str, share, epochs| {
            let mut set = SetStatus::default();
            (set.name, set.share, set.epochs) = (name.to_owned(), share, epochs);
            set
        };
        let mut learning = Learning {
            guess: 256_f64.ln(),
            text_tokens: 1000,
            ..Learning::default()
        };
        learning.has_read(&[set("main", 0.0, 9.0), set("code", 1.0, 4.9)]);
        assert_eq!(learning.of_text(50_000), None, "the repeated text has left the mix");
        learning.has_read(&[set("main", 0.9, 0.1), set("code", 0.1, 6.5)]);
        assert!(learning.of_text(10).unwrap().1.contains("its text code 6 times"));

        learning.evaluated(1, 2.0, None);
        learning.enter_stage(80);
        (2..6).for_each(|round| learning.evaluated(round, 3.0, None));
        assert_eq!(learning.of_loss(), None, "a harder mix is no rise");
        learning.enter_stage(80);
        (6..9).for_each(|round| learning.evaluated(round, 3.5, None));
        assert_eq!(learning.of_loss().map(|(trouble, _)| trouble), Some(Trouble::Rises));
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
