//! What the peers of a soak take of the machine during the last rounds before a mark.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::Serialize;

use crate::usage;

/// Files that do not count as disk: the records, which grow by design; the event log, which has a limit of its own; and
/// the output of the peer.
const UNCOUNTED: [&str; 3] = ["records.redb", "events.jsonl", "peer.log"];

/// One measurement. Files and disk are those of all peers, and the rest is that of the peer that is never killed.
pub struct Sample {
    round: u64,
    secs: f64,
    cpu_secs: f64,
    files: f64,
    descriptors: f64,
    threads: f64,
    memory_bytes: f64,
    disk_bytes: f64,
}

impl Sample {
    /// Measures the process `pid`, and the folders `dirs`. Returns `None` if the process has ended.
    pub fn take(round: u64, secs: f64, pid: u32, dirs: &[PathBuf]) -> Option<Self> {
        let cpu_secs = usage::cpu_secs(pid)?;
        let files = files_in(dirs.iter().cloned());
        let is_counted = |path: &&PathBuf| !UNCOUNTED.iter().any(|name| path.ends_with(name));
        let sizes = files.iter().filter(is_counted).filter_map(|path| path.metadata().ok());
        Some(Self {
            round,
            secs,
            cpu_secs,
            files: files.len() as f64,
            descriptors: usage::descriptors(pid)? as f64,
            threads: usage::threads(pid)? as f64,
            memory_bytes: usage::memory_bytes(pid)? as f64,
            disk_bytes: sizes.map(|file| 512 * file.blocks()).sum::<u64>() as f64,
        })
    }
}

/// Returns the files in these folders, and in the folders within them.
pub fn files_in(folders: impl IntoIterator<Item = PathBuf>) -> BTreeSet<PathBuf> {
    fn add(folder: &Path, files: &mut BTreeSet<PathBuf>) {
        for entry in folder.read_dir().into_iter().flatten().flatten() {
            match entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                true => add(&entry.path(), files),
                false => drop(files.insert(entry.path())),
            }
        }
    }
    let mut files = BTreeSet::new();
    folders.into_iter().for_each(|folder| add(&folder, &mut files));
    files
}

/// The medians of the samples before a mark.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Mark {
    pub round: u64,
    /// Seconds from the start of the run to the first sample, and to the last.
    pub secs: [f64; 2],
    pub rounds_per_sec: f64,
    pub files: f64,
    pub descriptors: f64,
    pub threads: f64,
    pub memory_bytes: f64,
    pub disk_bytes: f64,
    pub cpu_ms_per_round: f64,
}

impl Mark {
    /// Returns `None` unless the samples are from different rounds.
    pub fn of(samples: &[Sample]) -> Option<Self> {
        let (first, last) = (samples.first()?, samples.last()?);
        let rounds = last.round.checked_sub(first.round).filter(|rounds| *rounds > 0)? as f64;
        let median = |figure: fn(&Sample) -> f64| {
            let mut values: Vec<f64> = samples.iter().map(figure).collect();
            values.sort_by(f64::total_cmp);
            values[values.len() / 2]
        };
        Some(Self {
            round: last.round,
            secs: [first.secs, last.secs],
            rounds_per_sec: rounds / (last.secs - first.secs),
            files: median(|sample| sample.files),
            descriptors: median(|sample| sample.descriptors),
            threads: median(|sample| sample.threads),
            memory_bytes: median(|sample| sample.memory_bytes),
            disk_bytes: median(|sample| sample.disk_bytes),
            cpu_ms_per_round: 1000.0 * (last.cpu_secs - first.cpu_secs) / rounds,
        })
    }

    /// Returns the figures that must not grow, with their names.
    pub fn figures(&self) -> [(&'static str, f64); 6] {
        [
            ("files", self.files),
            ("open descriptors", self.descriptors),
            ("threads", self.threads),
            ("kB of memory", self.memory_bytes / 1e3),
            ("kB of disk", self.disk_bytes / 1e3),
            ("CPU ms of a round", self.cpu_ms_per_round),
        ]
    }
}
