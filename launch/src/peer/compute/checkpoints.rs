//! Models that a peer keeps for its user (`--keep-every`, `--keep-last`, `--keep-best`): `kept/round-<N>`, and
//! `kept/best`, which had the lowest loss on held-out text. Each is a folder in the format of `murmur export`.
//! A run with LoRA keeps only the adapters, as `murmur export --adapters` writes them.
//!
//! A folder is written under a temporary name and then renamed, so it is always complete.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use coordinatorless::chain::charter::Charter;
use observer::held_out::HeldOutLosses;
use observer::output::quoted;
use observer::peer_dir::{OwnSettings, PeerDir, write_whole};
use serde::{Deserialize, Serialize};
use trainer::checkpoint::Dtype;
use trainer::eval::HeldOut;

use super::warnings::Warnings;
use crate::model::folder::ModelFolder;
use crate::model::learned::{origin, with_end_tokens};
use crate::peer::context::RunContext;
use crate::peer::divergence::is_ancestor;

/// Which models to keep.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Number of rounds between two kept models; 0 keeps none.
    every: u64,
    /// Number of the newest models to keep, besides the best one; 0 keeps all.
    last: u64,
    /// Whether to keep the model with the lowest loss on held-out text as well.
    best: bool,
    /// Whether the user has asked for that model, and so accepts the time for more evaluations.
    measures: bool,
}

impl Policy {
    /// A run that starts from an existing model often has little text, and overfits. So with `is_fine_tuning`, the best model is
    /// kept by default.
    pub fn of(file: &OwnSettings, is_fine_tuning: bool) -> Self {
        Self {
            every: file.keep_every.unwrap_or(0),
            last: file.keep_last.unwrap_or(0),
            best: file.keep_best.unwrap_or(is_fine_tuning),
            measures: file.keep_best == Some(true),
        }
    }

    /// Returns whether to keep the model of this round.
    pub fn wants(self, round: u64) -> bool {
        self.every > 0 && round > 0 && round.is_multiple_of(self.every)
    }

    /// Returns whether this peer evaluates the model each time that a member does, not only in its turn. Otherwise it
    /// could miss the best model.
    pub fn measures(self) -> bool {
        self.measures
    }
}

/// The evaluation of a kept model, stored beside it.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Score {
    round: u64,
    loss: f64,
    bits_per_byte: f64,
}

impl Score {
    fn read(folder: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(folder.join(ABOUT)).ok()?).ok()
    }

    fn write(self, folder: &Path) -> Result<()> {
        write_whole(&folder.join(ABOUT), &serde_json::to_vec(&self)?)
    }
}

pub struct CheckpointStore {
    dir: PeerDir,
    folder: PathBuf,
    context: Arc<RunContext>,
    policy: Policy,
    best: Option<Score>,
    /// The latest evaluation. Its model may be kept after it.
    latest: Option<Score>,
    warnings: Warnings,
}

/// File in a kept model's folder with its evaluation, if this peer has measured it.
const ABOUT: &str = "murmur.json";
/// File that marks a model which a rollback has discarded.
const DISCARDED: &str = "DISCARDED";

impl CheckpointStore {
    pub fn open(dir: &PeerDir, context: Arc<RunContext>, policy: Policy, warnings: Warnings) -> Self {
        let folder = dir.path().join("kept");
        // A crash between the two renames of `write` leaves the best model under this name. Renaming fails if `best` is there.
        let _ = fs::rename(folder.join(".best.old"), folder.join("best"));
        Self {
            best: Score::read(&folder.join("best")),
            latest: None,
            dir: dir.clone(),
            folder,
            context,
            policy,
            warnings,
        }
    }

    /// Warns of a failed checkpoint; training continues.
    pub fn report(&self, result: Result<()>) {
        if let Err(error) = result {
            // The Python package passes on the lines with "kept models are incomplete".
            self.warnings.send(format!(
                "{error:#}. Training goes on, but the kept models are incomplete; check that {} can be written, and has room",
                self.folder.display()
            ));
        }
    }

    /// Writes the model of a round and deletes old ones.
    ///
    /// # Errors
    /// The disk fails.
    pub fn keep(&self, round: u64, params: &[f32]) -> Result<()> {
        self.write(
            &name_of(round),
            params,
            self.latest.filter(|score| score.round == round),
        )?;
        if self.policy.last == 0 {
            return Ok(());
        }
        let mut rounds: Vec<u64> = rounds_in(&self.folder);
        // Models of later rounds are left from a branch (continuation of the run after a split) that this peer has left, so
        // they go first. Discarded ones follow.
        let is_discarded = |round| self.folder.join(name_of(round)).join(DISCARDED).exists();
        rounds.sort_by_cached_key(|other| (*other <= round, !is_discarded(*other), *other));
        let old = rounds
            .len()
            .saturating_sub(usize::try_from(self.policy.last).unwrap_or(usize::MAX));
        for round in rounds.drain(..old) {
            let path = self.folder.join(name_of(round));
            fs::remove_dir_all(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        }
        Ok(())
    }

    /// Stores the loss of a round's model beside its kept copy, and keeps the model as the best one if no loss was lower.
    ///
    /// # Errors
    /// The disk fails.
    pub fn consider(&mut self, round: u64, found: HeldOut, params: &[f32]) -> Result<()> {
        if !found.loss.is_finite() {
            return Ok(());
        }
        let score = Score {
            round,
            loss: found.loss,
            bits_per_byte: found.bits_per_byte,
        };
        self.latest = Some(score);
        let kept = self.folder.join(name_of(round));
        if self.policy.wants(round) && kept.is_dir() {
            score.write(&kept)?;
        }
        if self.policy.best && self.best.is_none_or(|best| score.loss < best.loss) {
            self.write("best", params, Some(score))?;
            self.best = Some(score);
        }
        Ok(())
    }

    /// Marks the kept models from which the present one does not descend.
    ///
    /// # Errors
    /// The disk fails.
    pub fn mark_discarded(&self, charter: &Charter) -> Result<()> {
        let rounds = rounds_in(&self.folder).into_iter().map(|round| (round, name_of(round)));
        let best = self.best.map(|best| (best.round, "best".to_owned()));
        for (round, name) in rounds.chain(best) {
            let mark = self.folder.join(name).join(DISCARDED);
            if is_ancestor(charter, round) {
                // A later rollback may have restored the model.
                let _unmarked = std::fs::remove_file(&mark);
                continue;
            }
            write_whole(
                &mark,
                b"A rollback has discarded this model. The run went on from an earlier one.\n",
            )?;
        }
        Ok(())
    }

    fn write(&self, name: &str, params: &[f32], score: Option<Score>) -> Result<()> {
        let (path, aside) = (self.folder.join(name), self.folder.join(format!(".{name}.new")));
        let write = || -> Result<()> {
            clear(&aside)?;
            let context = &self.context;
            let vocabulary = with_end_tokens(&self.dir, &context.vocabulary)?;
            let folder = ModelFolder {
                path: &aside,
                vocabulary: Some(&vocabulary),
            };
            match (context.graph(), context.training.lora) {
                (Some(graph), _) if graph.lora().is_some() => {
                    folder.write_adapters_of_graph(&self.dir, graph, params)?
                }
                (Some(graph), _) => folder.write_graph(Dtype::F32, graph, params)?,
                (None, Some(lora)) => {
                    folder.write_adapters(&self.dir, context.architecture().decoder()?, lora, params)?
                }
                (None, None) => folder.write_decoder(
                    Dtype::F32,
                    context.architecture().decoder()?,
                    &origin(&self.dir)?,
                    params,
                )?,
            }
            if let Some(score) = score {
                score.write(&aside)?;
            }
            for entry in fs::read_dir(&aside)? {
                File::open(entry?.path())?.sync_all()?;
            }
            // Renames the old folder before deleting it: a crash during the deletion would otherwise leave half a model
            // under this name.
            let old = self.folder.join(format!(".{name}.old"));
            clear(&old)?;
            if path.exists() {
                fs::rename(&path, &old)?;
            }
            fs::rename(&aside, &path)?;
            clear(&old)?;
            File::open(&self.folder)?.sync_all()?;
            Ok(())
        };
        write().with_context(|| format!("cannot write the model to {}", path.display()))
    }
}

/// Says so if the peer in `dir` has measured a clearly lower loss than that of its newest model, and how to export that model.
pub fn better_model(dir: &PeerDir) -> Option<String> {
    let course = *HeldOutLosses::read(dir.path())?.main()?;
    let (best, kept) = (course.better()?, dir.path().join("kept/best"));
    let remedy = match Score::read(&kept) {
        Some(score) if course.latest.loss.is_none_or(|latest| score.loss < latest) => format!(
            "To export the best one that this peer has kept, of round {}{}: murmur export --model {} best-model",
            score.round,
            if kept.join(DISCARDED).exists() {
                ", which a rollback has discarded"
            } else {
                ""
            },
            quoted(&kept)
        ),
        _ => "Another run could have fewer tokens or a lower rate, and --keep-best keeps its best model.".to_owned(),
    };
    Some(format!(
        "An earlier model was better: the held-out loss was {best}, and is {}. {remedy}",
        course.latest
    ))
}

fn name_of(round: u64) -> String {
    format!("round-{round}")
}

/// Returns the rounds whose models are in this folder.
fn rounds_in(folder: &Path) -> Vec<u64> {
    let names = fs::read_dir(folder).into_iter().flatten().flatten();
    names
        .filter_map(|entry| entry.file_name().to_str()?.strip_prefix("round-")?.parse().ok())
        .collect()
}

/// Removes a folder if it exists.
fn clear(folder: &Path) -> Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_of_nothing_wants_nothing_and_another_every_so_many() {
        let nothing = Policy::of(&OwnSettings::default(), false);
        assert!((0..100).all(|round| !nothing.wants(round)) && !nothing.measures());
        let file = OwnSettings {
            keep_every: Some(10),
            ..OwnSettings::default()
        };
        let wanted: Vec<u64> = (0..35).filter(|&round| Policy::of(&file, false).wants(round)).collect();
        assert_eq!(wanted, [10, 20, 30]);
    }

    #[test]
    fn a_fine_tuning_keeps_its_best_model_without_further_evaluations() {
        let policy = |keep_best| {
            let file = OwnSettings {
                keep_best,
                ..OwnSettings::default()
            };
            let policy = Policy::of(&file, true);
            (policy.best, policy.measures())
        };
        let expected = [(true, false), (true, true), (false, false)];
        assert_eq!([None, Some(true), Some(false)].map(policy), expected);
    }

    #[test]
    fn only_whole_folders_count_as_kept() {
        let temp = tempfile::tempdir().unwrap();
        for name in ["round-7", "round-30", ".round-40.new", "best", "round-x"] {
            fs::create_dir(temp.path().join(name)).unwrap();
        }
        let mut rounds = rounds_in(temp.path());
        rounds.sort_unstable();
        assert_eq!(rounds, [7, 30]);
    }
}
