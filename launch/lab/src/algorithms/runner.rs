//! Runs a whole plan, several runs side by side. Each result is a file of its own, so that an interrupted bench
//! continues with what is missing.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use anyhow::{Context, Result};
use observer::peer_dir::write_whole;
use trainer::local_round::set_threads;

use super::plan::{Plan, Series, Task};
use super::simulate::{Data, Outcome, Point, Repeats, simulate};
use crate::parallel::on_threads;

/// Progress of a comparison.
pub enum Progress<'a> {
    /// A run has reached an evaluation.
    Point(&'a Task, Point),
    /// A run has ended, or its result was already stored. The two numbers count the finished runs and all runs.
    Done(&'a Outcome, usize, usize),
}

#[derive(Debug)]
pub struct Bench {
    pub plan: Plan,
    /// The text of each series.
    pub data: Vec<Data>,
    /// Folder of the results.
    pub folder: PathBuf,
    /// Number of simultaneous runs, each on one thread.
    pub jobs: usize,
}

impl Bench {
    /// Runs the tasks that have no stored result. Returns the results of each series: first all arms, then the runs
    /// with troubles (absences and attacks).
    ///
    /// # Errors
    /// A run fails, or a file cannot be written.
    pub fn run(&self, tell: &(dyn Fn(Progress<'_>) + Sync)) -> Result<Vec<Vec<Outcome>>> {
        let runs = self.folder.join("runs");
        fs::create_dir_all(&runs).with_context(|| format!("cannot make {}", runs.display()))?;
        let mut all = Vec::new();
        for (series, data) in self.plan.series.iter().zip(&self.data) {
            let mut outcomes = self.side_by_side(&series.trials(), data, tell)?;
            outcomes.extend(self.side_by_side(&troubled(series, &outcomes), data, tell)?);
            all.push(outcomes);
        }
        Ok(all)
    }

    fn side_by_side(&self, tasks: &[Task], data: &Data, tell: &(dyn Fn(Progress<'_>) + Sync)) -> Result<Vec<Outcome>> {
        let (has_failed, done) = (AtomicBool::new(false), AtomicUsize::new(0));
        let work = |task: &Task| {
            if has_failed.load(Ordering::Relaxed) {
                return None;
            }
            // With more threads for each run, the runs would wait for each other.
            set_threads(1);
            let result = self.one(task, data, tell);
            match &result {
                Ok(outcome) => tell(Progress::Done(
                    outcome,
                    done.fetch_add(1, Ordering::Relaxed) + 1,
                    tasks.len(),
                )),
                Err(_) => has_failed.store(true, Ordering::Relaxed),
            }
            Some(result)
        };
        on_threads(self.jobs, tasks, work).into_iter().flatten().collect()
    }

    /// Returns the stored result of a task, or runs it.
    fn one(&self, task: &Task, data: &Data, tell: &(dyn Fn(Progress<'_>) + Sync)) -> Result<Outcome> {
        let path = self.folder.join("runs").join(file_name(task));
        if let Some(outcome) = read(&path, task) {
            return Ok(outcome);
        }
        let outcome = simulate(task, data, &|point| tell(Progress::Point(task, point)));
        let outcome = outcome.with_context(|| format!("{} at learning rate {}", task.arm, task.lr))?;
        write_whole(&path, &serde_json::to_vec_pretty(&outcome)?)?;
        Ok(outcome)
    }
}

/// Returns the runs with troubles (absences and attacks), each at its arm's best learning rate.
fn troubled(series: &Series, trials: &[Outcome]) -> Vec<Task> {
    let task = |(name, trouble): &(String, _)| {
        Repeats::best(trials, name).map(|best| Task {
            trouble: *trouble,
            ..best.first().task.clone()
        })
    };
    series.troubles.iter().filter_map(task).collect()
}

/// Returns a file name with a hash of the task.
fn file_name(task: &Task) -> String {
    // Plain data always has a JSON form.
    let text = serde_json::to_string(task).unwrap_or_default();
    let word: String = task
        .arm
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() { c } else { '-' })
        .collect();
    format!("{word}-{}.json", &blake3::hash(text.as_bytes()).to_hex()[..12])
}

/// Reads a stored result. Returns `None` if the file is incomplete or belongs to another task.
fn read(path: &Path, task: &Task) -> Option<Outcome> {
    let outcome: Outcome = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
    (outcome.task == *task).then_some(outcome)
}
