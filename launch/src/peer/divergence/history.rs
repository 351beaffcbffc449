//! The history of this peer's measurements. `held-out.json` is a summary of it for other commands.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use coordinatorless::chain::ChainState;
use coordinatorless::config::mix::MAIN;
use coordinatorless::node::NodeStatus;
use coordinatorless::types::Hash;
use observer::held_out::{HeldOutLosses, TaskScore};
use observer::peer_dir::{PeerDir, write_whole};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::judge::{FAR_WORSE, Lineage, Measurement, Subject, is_ancestor, summarize};
use crate::peer::context::RunContext;

/// Training has diverged after this many rounds in a row whose loss was not finite. A single one may have had a bad batch.
const DIVERGED: usize = 3;
/// The most measurements that a peer keeps.
const KEPT: usize = 64;
/// The most norms that wait for the reporter.
const MAX_UPDATE_NORMS: usize = 4096;

/// This peer's measurements, which it keeps in `losses.json`. Clones share their content.
#[derive(Clone)]
pub struct Losses {
    file: PathBuf,
    /// The measurements by round, and the time that the newest one took.
    shared: Arc<Mutex<(Vec<Measurement>, Duration)>>,
    /// The last rounds in a row in which this peer's training loss was not finite.
    diverged: Arc<Mutex<Vec<u64>>>,
    /// The hashes of the latest records, each with the norm of its change to the model.
    update_norms: Arc<Mutex<VecDeque<(Hash, f64)>>>,
}

impl Losses {
    pub fn open(dir: &PeerDir) -> Self {
        let file = dir.path().join("losses.json");
        let models = read_json(&file).unwrap_or_else(|| import_released(dir.path()));
        Self {
            file,
            shared: Arc::new(Mutex::new((models, Duration::ZERO))),
            diverged: Arc::default(),
            update_norms: Arc::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, (Vec<Measurement>, Duration)> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a measurement. If there are too many, drops the oldest other one that is neither the start nor the best.
    pub fn add(&self, mut new: Measurement, took: Duration) {
        let (round, mut shared) = (new.of.round, self.lock());
        shared.1 = took;
        let models = &mut shared.0;
        // A peer that has loaded the model from a snapshot does not know its training loss.
        let same = models.iter().rfind(|one| one.of.root == new.of.root);
        new.of.training = new.of.training.or(same.and_then(|one| one.of.training));
        let is_repeated = |one: &&Measurement| one.of.round == round && (round == 0 || one.of.root == new.of.root);
        new.score = models.iter().find(is_repeated).and_then(|one| one.score.clone());
        models.retain(|one| one.of.round != round);
        if models.len() >= KEPT {
            let oldest = models.iter().position(|one| !is_first_or_best(one, models));
            models.remove(oldest.unwrap_or(1));
        }
        models.insert(models.partition_point(|one| one.of.round < round), new);
        self.save(shared);
    }

    /// Adds a score to the measurement of its round.
    pub fn add_score(&self, score: TaskScore) {
        let mut shared = self.lock();
        if let Some(model) = shared.0.iter_mut().find(|one| one.of.round == score.round) {
            model.score = Some(score);
        }
        self.save(shared);
    }

    pub fn has_score(&self, round: u64) -> bool {
        self.lock()
            .0
            .iter()
            .any(|one| one.of.round == round && one.score.is_some())
    }

    fn save(&self, shared: MutexGuard<'_, (Vec<Measurement>, Duration)>) {
        let bytes = serde_json::to_vec(&shared.0).unwrap_or_default();
        drop(shared);
        if let Err(error) = write_whole(&self.file, &bytes) {
            tracing::warn!("{error:#}");
        }
    }

    /// Notes whether the loss of this peer's training in a round was finite.
    pub fn trained(&self, round: u64, is_finite: bool) {
        let mut rounds = self.diverged.lock().unwrap_or_else(PoisonError::into_inner);
        rounds.retain(|earlier| !is_finite && *earlier < round);
        rounds.extend((!is_finite).then_some(round));
        if rounds.len() > DIVERGED {
            rounds.remove(0);
        }
    }

    /// Notes the norm of a record's change to the model.
    pub fn add_update_norm(&self, record: Hash, norm: f64) {
        let mut norms = self.update_norms.lock().unwrap_or_else(PoisonError::into_inner);
        norms.push_front((record, norm));
        norms.truncate(MAX_UPDATE_NORMS);
    }

    /// Returns that norm, unless this peer has loaded the model after the record instead of applying it.
    pub fn update_norm(&self, record: Hash) -> Option<f64> {
        let norms = self.update_norms.lock().unwrap_or_else(PoisonError::into_inner);
        norms.iter().find(|(hash, _)| *hash == record).map(|(_, norm)| *norm)
    }

    /// Returns the first, the best and the latest loss of each text.
    pub fn summary(&self) -> HeldOutLosses {
        summarize(&self.lock().0)
    }

    /// Returns the time that the newest measurement took.
    pub fn took(&self) -> Duration {
        self.lock().1
    }

    /// Returns whether the latest measurement is of the model with this root.
    pub fn ends_with(&self, root: Hash) -> bool {
        self.lock().0.last().is_some_and(|last| last.of.root == root)
    }

    /// Describes how the node's present model is ruined, if this peer has measured that.
    pub fn ruin_of_last(&self, context: &RunContext, node: &NodeStatus) -> Option<String> {
        let lineage = self.lineage(context, &node.chain);
        let is_measured = node.model.is_some_and(|(_, root)| self.ends_with(root));
        (is_measured || lineage.has_diverged).then(|| lineage.ruin())?
    }

    /// Forgets the models after `round`, which belong to a branch that this peer has left.
    pub fn forget_after(&self, round: u64) {
        self.lock().0.retain(|one| one.of.round <= round);
    }

    /// Forgets the losses that were measured while packed conversations could copy from each other. They may be far too low,
    /// so a healthy model would look ruined beside them.
    pub fn forget_unmasked(&self) {
        self.lock().0.retain(|one| one.has_attention_mask);
    }

    /// Returns the measurements that no rollback of `chain` has discarded.
    pub fn lineage(&self, context: &RunContext, chain: &ChainState) -> Lineage {
        let (charter, mut models) = (&chain.charter, self.lock().0.clone());
        models.retain(|one| is_ancestor(charter, one.of.round));
        let warmup = chain.settings(&context.config).value("training.schedule.warmup_tokens");
        let warmup = warmup.and_then(|tokens| tokens.try_into::<u64>().ok());
        let warms_up = !chain.is_trained(&context.config) && warmup.is_some_and(|end| chain.model_tokens() < end);
        let worked = chain
            .members
            .all()
            .iter()
            .filter_map(|member| Some(member.work.last()?.0));
        let changed = worked.chain(charter.passed().last().map(|last| last.round)).max();
        let diverged = self.diverged.lock().unwrap_or_else(PoisonError::into_inner);
        let mut lineage = Lineage::new(models, context.architecture().vocab_size());
        lineage.has_diverged = diverged.len() == DIVERGED && diverged[0] > changed.unwrap_or_default().0;
        if warms_up {
            lineage.margin = FAR_WORSE;
        }

        // A text that has left the mix still counts. The run may return to an earlier one, which the model has forgotten.
        let read = chain
            .typed_settings(&context.config)
            .mix
            .given(chain.batches.next_batch());
        lineage.keep_texts(|name| read.get(name).is_some_and(|sequences| *sequences > 0));
        lineage
    }
}

fn read_json<T: DeserializeOwned>(file: &Path) -> Option<T> {
    serde_json::from_slice(&std::fs::read(file).ok()?).ok()
}

/// Returns whether `model` is the first or the best of `models`, by the mean or on any text.
fn is_first_or_best(model: &Measurement, models: &[Measurement]) -> bool {
    let leads = |(name, loss): (&String, &f64)| {
        let mut measured = models.iter().filter(|one| one.held_out.contains_key(name));
        measured.clone().all(|one| one.of.round >= model.of.round) || measured.all(|one| one.held_out[name] >= *loss)
    };
    model.held_out.iter().any(leads) || models.iter().all(|one| one.mean() >= model.mean())
}

/// Reads the losses of a release that kept no history, but only `held-out.json` or `best-loss.json`.
fn import_released(dir: &Path) -> Vec<Measurement> {
    #[derive(Deserialize)]
    struct BestLoss {
        round: u64,
        held_out: f64,
        training: Option<f64>,
    }
    let mut rounds: BTreeMap<u64, BTreeMap<String, f64>> = BTreeMap::new();
    let best: Option<BestLoss> = read_json(&dir.join("best-loss.json"));
    // With several datasets, that file has only their mean.
    if let Some(best) = &best
        && observer::sets::read(dir).is_empty()
    {
        rounds
            .entry(best.round)
            .or_default()
            .insert(MAIN.to_owned(), best.held_out);
    }
    for (name, course) in HeldOutLosses::read(dir).unwrap_or_default().sets {
        for measured in [course.first, course.latest].into_iter().chain(course.better()) {
            let loss = measured.loss.unwrap_or(f64::INFINITY);
            rounds.entry(measured.round).or_default().insert(name.clone(), loss);
        }
    }
    let measurement = |(round, losses)| {
        let of = Subject {
            round,
            root: Hash::default(),
            training: best
                .as_ref()
                .filter(|best| best.round == round)
                .and_then(|best| best.training),
        };
        let mut measurement = Measurement::new(of, losses, false);
        measurement.has_attention_mask = false;
        measurement
    };
    rounds.into_iter().map(measurement).collect()
}

#[cfg(test)]
mod tests {
    use super::super::judge::Trend;
    use super::*;

    fn measurement(round: u64, loss: f64, training: f64) -> Measurement {
        let of = Subject {
            round,
            training: Some(training),
            ..Subject::default()
        };
        Measurement::new(of, [(MAIN.to_owned(), loss)], true)
    }

    fn lineage(losses: &Losses) -> Lineage {
        Lineage::new(losses.lock().0.clone(), 256)
    }

    #[test]
    fn a_restarted_peer_knows_its_first_best_and_latest_losses() {
        let folder = tempfile::tempdir().unwrap();
        let open = || Losses::open(&PeerDir::new(folder.path()));
        let losses = open();
        for (round, loss) in (0..).zip([&[5.5, 2.0][..], &[3.0; KEPT], &[f64::NAN]].concat()) {
            losses.add(measurement(round, loss, loss), Duration::ZERO);
        }
        let models = open().lock().0.clone();
        assert_eq!((models.len(), models[0].mean(), models[1].mean()), (KEPT, 5.5, 2.0));
        assert!(!models[KEPT - 1].is_finite());
        assert!(
            open()
                .summary()
                .lines()
                .eq(["not finite after round 66, worse than 5.5000 at the start"])
        );
    }

    #[test]
    fn an_updated_peer_remembers_its_best_loss_and_forgets_a_branch_that_it_leaves() {
        let folder = tempfile::tempdir().unwrap();
        let best = r#"{"round":5,"held_out":2.0,"training":1.9,"stage":0}"#;
        std::fs::write(folder.path().join("best-loss.json"), best).unwrap();
        let mut summary = HeldOutLosses::default();
        summary.add(MAIN, 0, 5.5);
        summary.write(folder.path()).unwrap();
        let losses = Losses::open(&PeerDir::new(folder.path()));
        assert!(
            losses
                .summary()
                .lines()
                .eq(["2.0000 after round 5, from 5.5000 at the start"])
        );

        for round in [10, 15, 20] {
            losses.add(measurement(round, 4.9, 0.4), Duration::ZERO);
        }
        assert!(matches!(lineage(&losses).trend(), Some(Trend::Overfits(_))));
        losses.forget_after(15);
        losses.add(measurement(15, 5.0, 0.4), Duration::ZERO);
        assert!(lineage(&losses).trend().is_none());
    }
}
