//! Judges whether the run's model gets worse or is ruined, and which earlier model is the last good one.
//!
//! The judgement rests on the held-out losses that this peer has measured itself. One model is *worse* than another only
//! if it is worse on every text. A healthy run gets better on the text that it trains on, so no change of the mix looks
//! like ruin.

use std::collections::BTreeMap;

use coordinatorless::chain::charter::Charter;
use coordinatorless::types::Hash;
use observer::held_out::{HeldOutLosses, TaskCourse, TaskScore};
use serde::{Deserialize, Serialize};

/// A held-out loss above this multiple of a blind guess's loss has exploded. A new model is near 1.
const EXPLODED: f64 = 2.0;
/// A model is clearly worse than another if its loss is higher by this much. That is a perplexity higher by 65%.
pub const WORSE: f64 = 0.5;
/// A lasting rise by this much is reported to the user. That is a perplexity higher by 10%.
const REPORTED_RISE: f64 = 0.1;
/// The margin during the warm-up, and for a last model of which there is only one measurement.
pub const FAR_WORSE: f64 = 1.0;
/// The share of the margin that is enough while a repair is open. Peers near the margin would otherwise take turns to propose.
const SECONDING: f64 = 0.7;
/// A model stays worse after this many measurements in a row, which must span [`LASTING_ROUNDS`].
const LASTING: usize = 3;
pub const LASTING_ROUNDS: u64 = 8;
/// A snapshot is good if no older one is better by this much.
const GOOD: f64 = 0.1;
/// Stands for a loss that is not finite, which JSON cannot hold.
const NOT_FINITE: f64 = 1e30;

/// A model that this peer measures. The default is the model that the run starts from.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Subject {
    /// The round that ended with the model.
    pub round: u64,
    pub root: Hash,
    /// This peer's training loss in that round, or else the members' median. It can only excuse a model.
    pub training: Option<f64>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Measurement {
    pub of: Subject,
    pub(super) held_out: BTreeMap<String, f64>,
    /// The same model's loss on sequences that the run has trained on, for each text that it may overfit.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub on_training: BTreeMap<String, f64>,
    /// The score of the model's answers. No judgement depends on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) score: Option<TaskScore>,
    /// Whether every text of the run was measured.
    is_complete: bool,
    /// Whether packed conversations attended only to themselves. Release 0.4.0 measures without that mask.
    #[serde(default)]
    pub(super) has_attention_mask: bool,
}

impl Measurement {
    pub fn new(of: Subject, held_out: impl IntoIterator<Item = (String, f64)>, is_complete: bool) -> Self {
        // `min` also replaces NaN.
        let held_out = held_out.into_iter().map(|(name, loss)| (name, loss.min(NOT_FINITE)));
        Self {
            of,
            held_out: held_out.collect(),
            on_training: BTreeMap::new(),
            score: None,
            is_complete,
            has_attention_mask: true,
        }
    }

    pub fn mean(&self) -> f64 {
        self.held_out.values().sum::<f64>() / self.held_out.len() as f64
    }

    /// Returns the mean loss of this model and of `other`, on the texts that both have.
    pub fn common_means(&self, other: &Self) -> (f64, f64) {
        let common = Vec::from_iter(self.held_out.keys().filter(|name| other.held_out.contains_key(*name)));
        let mean = |of: &Self| common.iter().map(|name| of.held_out[*name]).sum::<f64>() / common.len() as f64;
        (mean(self), mean(other))
    }

    /// Returns the held-out loss of each text, with infinity for one that is not finite.
    pub fn losses(&self) -> impl Iterator<Item = (&str, f64)> {
        let restored = |loss: f64| if loss < NOT_FINITE / 2.0 { loss } else { f64::INFINITY };
        self.held_out
            .iter()
            .map(move |(name, loss)| (name.as_str(), restored(*loss)))
    }

    /// Returns whether this model predicts one of its training texts better than `other` predicted the held-out part.
    fn has_memorized(&self, other: &Self) -> bool {
        let mut texts = self.on_training.iter();
        texts.any(|(name, loss)| other.held_out.get(name).is_some_and(|held_out| loss < held_out))
    }

    pub fn is_finite(&self) -> bool {
        self.losses().all(|(_, loss)| loss.is_finite())
    }

    /// Returns the least difference to `other` on the texts that both have, if there are any.
    fn above(&self, other: &Self) -> Option<f64> {
        let each = self.held_out.iter();
        each.filter_map(|(name, loss)| Some(loss - other.held_out.get(name)?))
            .reduce(f64::min)
    }

    /// Returns whether this measurement has all texts of `other`.
    fn covers(&self, other: &Self) -> bool {
        other.held_out.keys().all(|name| self.held_out.contains_key(name))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Sound,
    /// The model is clearly worse than an earlier one, but that may be a spike.
    Doubtful,
    Ruined,
}

/// A course of the held-out loss that the user should know of. It holds the best earlier model.
pub enum Trend<'a> {
    Exploded,
    Overfits(&'a Measurement),
    Rises(&'a Measurement),
}

/// The measurements of the present model's ancestors.
#[derive(Clone, Debug, Default)]
pub struct Lineage {
    /// Sorted by round.
    models: Vec<Measurement>,
    /// The loss of a model that finds all tokens equally likely.
    pub guess: f64,
    /// The rise that counts as clearly worse at present.
    pub(super) margin: f64,
    /// Whether this peer's training has diverged, and no other member has delivered work since. The model may look sound.
    pub has_diverged: bool,
}

impl Lineage {
    /// `models` must be sorted by round.
    pub fn new(models: Vec<Measurement>, vocab_size: usize) -> Self {
        Self {
            models,
            guess: (vocab_size as f64).ln(),
            margin: WORSE,
            has_diverged: false,
        }
    }

    /// Leaves out the losses on all other texts.
    pub(super) fn keep_texts(&mut self, counts: impl Fn(&str) -> bool) {
        for model in &mut self.models {
            model.held_out.retain(|name, _| counts(name));
        }
        self.models.retain(|model| !model.held_out.is_empty());
    }

    /// Returns the first and the latest loss of each text.
    pub fn summary(&self) -> HeldOutLosses {
        summarize(&self.models)
    }

    /// Returns an explosion or a lasting rise of the loss. A rise shows here long before it counts as ruin.
    pub fn trend(&self) -> Option<Trend<'_>> {
        let latest = self.latest()?;
        if self.has_exploded(latest) {
            return Some(Trend::Exploded);
        }
        let has_risen = |one| self.best_before(one).is_some_and(|(_, rise)| rise > REPORTED_RISE);
        if !self.models.last_chunk::<LASTING>()?.iter().all(has_risen) {
            return None;
        }
        let (best, _) = self.best_before(latest)?;
        let training = best.of.training.zip(latest.of.training);
        if latest.has_memorized(best) || training.is_some_and(|(then, now)| now < then) {
            Some(Trend::Overfits(best))
        } else {
            Some(Trend::Rises(best))
        }
    }

    pub fn latest(&self) -> Option<&Measurement> {
        self.models.last()
    }

    /// Narrows the margin, because a member has proposed a repair.
    pub fn second(&mut self) {
        self.margin *= SECONDING;
    }

    /// Counts the measurements from `round` on.
    pub fn count_from(&self, round: u64) -> usize {
        self.models.iter().filter(|one| one.of.round >= round).count()
    }

    /// Returns the measurement of a model, if it has all texts of the latest one. The start needs no root.
    pub fn get(&self, round: u64, root: Hash) -> Option<&Measurement> {
        let is_it = |one: &&Measurement| one.of.round == round && (round == 0 || one.of.root == root);
        let found = self.models.iter().find(is_it)?;
        found.covers(self.latest()?).then_some(found)
    }

    /// Returns the earlier model that is furthest ahead of `model`, and by how much. A measurement does not count if it lacks
    /// a text on which `model` has got better: the run may have turned to that text.
    fn best_before(&self, model: &Measurement) -> Option<(&Measurement, f64)> {
        let earlier = self.models.iter().filter(|one| one.of.round < model.of.round);
        let has_learned = |name: &str, loss: f64| {
            let mut before = earlier.clone().filter_map(|one| one.held_out.get(name));
            before.any(|then| loss + GOOD < *then)
        };
        let counts = |one: &&Measurement| {
            let mut texts = model.held_out.iter();
            texts.all(|(name, loss)| one.held_out.contains_key(name) || !has_learned(name, *loss))
        };
        let each = earlier
            .clone()
            .filter(counts)
            .filter_map(|one| Some((one, model.above(one)?)));
        each.max_by(|a, b| a.1.total_cmp(&b.1))
    }

    /// Some models begin far above a blind guess, so an explosion must also be a rise.
    fn has_exploded(&self, model: &Measurement) -> bool {
        let is_huge = model.of.round > 0 && model.held_out.values().all(|loss| *loss > EXPLODED * self.guess);
        !model.is_finite() || (is_huge && self.best_before(model).is_none_or(|(_, rise)| rise > WORSE))
    }

    fn is_worse(&self, model: &Measurement) -> bool {
        let has_risen = self.best_before(model).is_some_and(|(_, rise)| rise > self.margin);
        self.has_exploded(model) || (model.is_complete && has_risen)
    }

    /// Returns the round since which every measured model is clearly worse.
    pub fn worse_since(&self) -> Option<u64> {
        let worse = self.models.iter().rev().take_while(|one| self.is_worse(one));
        worse.last().map(|first| first.of.round)
    }

    /// Judges the latest model. `is_last`: no training follows that could mend it.
    pub fn verdict(&self, is_last: bool) -> Verdict {
        if self.has_diverged {
            return Verdict::Ruined;
        }
        let Some((latest, since)) = self.latest().zip(self.worse_since()) else {
            return Verdict::Sound;
        };
        let Some((best, rise)) = self.best_before(latest).filter(|_| !self.has_exploded(latest)) else {
            return Verdict::Ruined;
        };
        // The model overfits: it does well on its training text, and no lower rate would help.
        if latest.has_memorized(best) {
            return Verdict::Sound;
        }
        // The round's training loss dates from before the last update, so it does not excuse a jump.
        let previous = self.models.iter().nth_back(1);
        let has_jumped = previous
            .and_then(|one| latest.above(one))
            .is_some_and(|jump| jump > FAR_WORSE);
        let trains_well = latest.of.training.is_none_or(|training| training < best.mean());
        if trains_well && !has_jumped && latest.mean() <= self.guess {
            return Verdict::Sound;
        }
        let stays = match is_last {
            true => self.count_from(since) > 1 || rise > FAR_WORSE,
            false => self.count_from(since) >= LASTING && latest.of.round - since >= LASTING_ROUNDS,
        };
        if stays { Verdict::Ruined } else { Verdict::Doubtful }
    }

    /// Returns whether a single measurement of the last model is bad enough to vote for another member's repair.
    pub fn is_nearly_ruined(&self) -> bool {
        let best = self.latest().and_then(|latest| self.best_before(latest));
        best.is_some_and(|(_, rise)| rise > SECONDING * FAR_WORSE)
    }

    /// Says how the last model is ruined, if it is.
    pub fn ruin(&self) -> Option<String> {
        if self.has_diverged {
            return Some("The model is ruined: its training ends in a loss that is not finite.".to_owned());
        }
        let latest = self.latest().filter(|_| self.verdict(true) == Verdict::Ruined)?;
        let loss = match latest.is_finite() {
            true => format!("{:.2}", latest.mean()),
            false => "not finite".to_owned(),
        };
        let before = match self.best_before(latest) {
            Some((best, _)) if best.of.round == 0 => format!("was {:.2} at the start", best.mean()),
            Some((best, _)) => format!("was {:.2} after round {}", best.mean(), best.of.round),
            None => format!("guessing gives {:.2}", self.guess),
        };
        Some(format!(
            "The model is ruined: its held-out loss is {loss}, and {before}."
        ))
    }

    fn is_good(&self, model: &Measurement, snapshots: &[&Measurement], margin: f64) -> bool {
        let mut older = snapshots.iter().filter(|one| one.of.round < model.of.round);
        !self.has_exploded(model) && older.all(|one| model.above(one).is_none_or(|rise| rise <= margin))
    }

    fn last_within(&self, snapshots: &[&Measurement], margin: f64) -> Option<u64> {
        let is_good = |one: &&&Measurement| !self.is_worse(one) && self.is_good(one, snapshots, margin);
        snapshots.iter().filter(is_good).map(|one| one.of.round).max()
    }

    /// Returns the round of the last good one of these snapshots.
    pub fn last_good(&self, snapshots: &[&Measurement]) -> Option<u64> {
        self.last_within(snapshots, GOOD)
    }

    /// Returns whether `model` may pass for the last good snapshot. The margins are wider than those of [`Self::last_good`],
    /// so that peers whose measurements differ a little accept each other's choice.
    pub fn accepts(&self, model: &Measurement, snapshots: &[&Measurement]) -> bool {
        let surely_good = self.last_within(snapshots, GOOD / 2.0);
        self.is_good(model, snapshots, 2.0 * GOOD) && surely_good.is_none_or(|round| round <= model.of.round)
    }
}

/// Returns the first, the best and the latest loss of each text. `models` must be sorted by round.
pub(super) fn summarize(models: &[Measurement]) -> HeldOutLosses {
    let mut summary = HeldOutLosses::default();
    for model in models {
        for (name, loss) in model.losses() {
            summary.add(name, model.of.round, loss);
        }
    }
    let mut scores = models.iter().filter_map(|model| model.score.clone());
    summary.answers = scores.next().map(|first| TaskCourse {
        latest: scores.next_back().unwrap_or_else(|| first.clone()),
        first,
    });
    summary
}

/// Returns whether the present model descends from the one after `round`.
pub fn is_ancestor(charter: &Charter, round: u64) -> bool {
    let rollbacks = charter.passed().iter().rev();
    let mut newest = u64::MAX;
    for (passed, restored) in rollbacks.filter_map(|one| Some((one.round.0, one.restore?.round.0))) {
        if round < passed && passed <= newest {
            newest = restored;
        }
    }
    round <= newest
}

#[cfg(test)]
mod tests {
    use super::Verdict::*;
    use super::*;

    /// Each model has a round and a loss for each text. Its training loss equals the first one.
    fn lineage(models: &[(u64, &[f64])]) -> Lineage {
        let measure = |&(round, losses): &(u64, &[f64])| {
            let of = Subject {
                round,
                training: Some(losses[0]),
                ..Subject::default()
            };
            let named = losses.iter().enumerate().map(|(at, loss)| (at.to_string(), *loss));
            Measurement::new(of, named, true)
        };
        Lineage::new(models.iter().map(measure).collect(), 256)
    }

    fn every_fifth(losses: &[f64]) -> Lineage {
        lineage(&Vec::from_iter((0..).step_by(5).zip(losses.chunks(1))))
    }

    #[test]
    fn an_explosion_or_a_lasting_rise_is_ruin_and_noise_or_a_spike_is_not() {
        for (losses, verdicts) in [
            (&[5.5, 150.0][..], [Ruined; 2]),
            (&[5.5, f64::NAN], [Ruined; 2]),
            (&[5.5, 2.0, 2.7, 2.6, 2.8], [Ruined; 2]),
            (&[5.5, 2.0, 2.7, 2.6], [Doubtful, Ruined]),
            (&[2.0, 3.2], [Doubtful, Ruined]),
            (&[2.0, 2.7], [Doubtful; 2]),
            (&[5.5, 2.0, 4.0, 3.0, 2.1], [Sound; 2]),
            (&[5.5, 2.0, 2.4, 2.3, 2.45, 2.4], [Sound; 2]),
            (&[40.0, 30.0], [Sound; 2]),
        ] {
            let found = [false, true].map(|is_last| every_fifth(losses).verdict(is_last));
            assert_eq!(found, verdicts, "{losses:?}");
        }
    }

    #[test]
    fn overfitting_and_another_mix_are_no_ruin() {
        let mut overfit = every_fifth(&[2.0, 1.8, 2.6, 2.9, 3.2]);
        overfit.models[4].of.training = Some(0.4);
        assert_eq!(overfit.verdict(true), Sound);
        let forgets = |second| lineage(&[(0, &[5.5]), (5, &[2.0]), (10, &[3.5, 4.0]), (20, &[4.8, second])]);
        assert_eq!([1.0, 5.5].map(|second| forgets(second).verdict(true)), [Sound, Ruined]);
    }

    #[test]
    fn a_low_training_loss_excuses_neither_a_jump_nor_a_loss_above_guessing() {
        for losses in [&[5.5, 2.0, 10.0][..], &[5.5, 2.0, 3.5], &[5.5, 2.0, 5.2, 5.8]] {
            let mut own = every_fifth(losses);
            own.models.last_mut().unwrap().of.training = Some(1.9);
            assert_eq!(own.verdict(true), Ruined, "{losses:?}");
        }
    }

    #[test]
    fn a_new_text_hides_no_ruin_and_has_the_snapshots_measured_again() {
        let own = lineage(&[(0, &[5.5]), (5, &[2.0]), (10, &[5.0, 5.0]), (15, &[5.0, 5.0])]);
        assert_eq!(own.verdict(true), Ruined);
        assert!(own.get(5, Hash::default()).is_none() && own.get(10, Hash::default()).is_some());
    }

    #[test]
    fn a_single_last_measurement_seconds_a_repair_only_near_the_margin() {
        let seconds = [2.6, 2.8].map(|last| every_fifth(&[2.0, last]).is_nearly_ruined());
        assert_eq!(seconds, [false, true]);
    }

    #[test]
    fn peers_whose_losses_differ_a_little_accept_each_others_choice_but_no_older_or_worse_one() {
        let choices = |third| {
            let own = every_fifth(&[5.5, 2.0, third, 2.4, 900.0]);
            let snapshots = Vec::from_iter(&own.models);
            let accepted = snapshots.iter().filter(|one| own.accepts(one, &snapshots));
            (
                own.last_good(&snapshots),
                Vec::from_iter(accepted.map(|one| one.of.round)),
            )
        };
        assert_eq!(choices(2.09), (Some(10), vec![5, 10]));
        assert_eq!(choices(2.11), (Some(5), vec![5, 10]));
        assert_eq!(choices(1.9), (Some(10), vec![10]));
    }

    #[test]
    fn a_model_that_still_knows_its_training_text_overfits_however_steep_the_rise() {
        let verdict = |held_out, on_training| {
            let mut own = every_fifth(&[5.5, 2.0, held_out]);
            own.models[2].of.training = Some(0.5);
            own.models[2].on_training.insert("0".to_owned(), on_training);
            own.verdict(true)
        };
        assert_eq!([verdict(3.5, 0.4), verdict(6.0, 0.4)], [Sound; 2]);
        assert_eq!([verdict(3.5, 3.4), verdict(150.0, 0.4)], [Ruined; 2]);
    }

    #[test]
    fn a_text_that_is_only_measured_neither_hides_nor_causes_ruin() {
        for (last, verdict) in [([2.9, 6.0], Ruined), ([1.5, f64::NAN], Sound)] {
            let mut own = lineage(&[(0, &[1.8, 7.0]), (5, &last)]);
            own.keep_texts(|name| name == "0");
            assert_eq!(own.verdict(true), verdict);
        }
    }
}
