//! Finds the tasks that the value of `--tasks` names.

use std::path::{Path, PathBuf};

use anyhow::Result;
use coordinatorless::types::Hash;
use datasets::source::{Document, documents, hub, read_records};
use datasets::{Label, Reading};
use observer::folders::create_cache;
use observer::output::usage;

use super::benchmarks::{Benchmark, FILES};
use super::{gsm8k, layout};
use crate::device::is_pipe;

const HELD_OUT: &str = "held-out";

/// Where the questions of a task are.
pub enum Source {
    /// A file of multiple-choice questions.
    Choices(PathBuf),
    /// A file whose last answers the model writes.
    Conversations(PathBuf),
    /// The conversations that a run keeps for evaluation.
    HeldOut,
    Gsm8k {
        test: PathBuf,
        train: PathBuf,
    },
}

/// Returns the name and the source of each task. Downloads the benchmarks among them.
///
/// # Errors
/// A name is unknown, or a download fails (exit code 2).
pub fn sources(given: &Path) -> Result<Vec<(String, Source)>> {
    let (written, is_file) = (given.to_string_lossy(), |path: &Path| path.exists() && !path.is_dir());
    if is_file(given) {
        return Ok(vec![(written.into_owned(), Source::of_file(given))]);
    }
    let source = |name: &str| match is_file(name.as_ref()) {
        true => Ok(Source::of_file(name.as_ref())),
        false => Source::of_name(name),
    };
    let names = written.trim_end_matches(',').split(',').map(str::trim);
    names.map(|name| Ok((name.to_owned(), source(name)?))).collect()
}

/// Returns the only task in the value of `--tasks`, for a proof.
pub fn one_source(given: &Path) -> Result<(String, Source)> {
    let only = <[_; 1]>::try_from(sources(given)?).map(|[only]| only);
    only.map_err(|_| usage("--tasks: a proof is about one task; name only one"))
}

impl Source {
    /// A pipe can be read only once, so it must have multiple-choice questions.
    fn of_file(file: &Path) -> Self {
        let begins_with_chat = || {
            let first = documents(
                file,
                file,
                &Reading {
                    label: Some(Label::Class),
                    ..Reading::default()
                },
            )
            .next();
            matches!(first, Some(Ok(Document::Chat(_))))
        };
        match !is_pipe(file) && !has_choices(file) && begins_with_chat() {
            true => Self::Conversations(file.to_owned()),
            false => Self::Choices(file.to_owned()),
        }
    }

    fn of_name(name: &str) -> Result<Self> {
        let is = |known: &str| known.replace('-', "_") == name.to_lowercase().replace('-', "_");
        let download = |path: &str| {
            let file = hub::cached_file(&format!("hf://datasets/{path}"), &create_cache().join("tasks"));
            file.map_err(|error| {
                usage(format!(
                    "--tasks {name}: {error}; you can also name a copy of this file"
                ))
            })
        };
        match FILES.iter().find(|(known, _)| is(known)) {
            Some((_, path)) => Ok(Self::Choices(download(path)?)),
            None if is(HELD_OUT) => Ok(Self::HeldOut),
            None if is(gsm8k::NAME) => Ok(Self::Gsm8k {
                test: download(gsm8k::FILES[0])?,
                train: download(gsm8k::FILES[1])?,
            }),
            None => Err(usage(format!(
                "--tasks: {name:?} is neither a file nor a benchmark; these are known: {}, {}, {HELD_OUT}",
                FILES.map(|(name, _)| name).join(", "),
                gsm8k::NAME
            ))),
        }
    }

    /// Returns the hash of the file of questions, which identifies it in proofs. Held-out conversations have zero.
    ///
    /// # Errors
    /// The file cannot be read (exit code 2).
    pub fn hash(&self) -> Result<Hash> {
        let (Self::Choices(file) | Self::Conversations(file) | Self::Gsm8k { test: file, .. }) = self else {
            return Ok(Hash::default());
        };
        let mut hasher = blake3::Hasher::new();
        let hashed = hasher.update_mmap(file);
        hashed.map_err(|error| usage(format!("cannot read {}: {error}", file.display())))?;
        Ok(Hash(*hasher.finalize().as_bytes()))
    }
}

/// Returns whether the first record of a file is a multiple-choice question, even a faulty one. Training would read many
/// of those as conversations.
fn has_choices(file: &Path) -> bool {
    let first = |is_needed| read_records(file, layout::is_header, is_needed).ok()?.next()?.ok();
    // A column that no question needs may have an unreadable type.
    let Some((_, first)) = first(|_| true).or_else(|| first(layout::is_needed)) else {
        return false;
    };
    first.as_object().is_some_and(|fields| {
        let names = Vec::from_iter(fields.keys().map(String::as_str));
        layout::has_choices(&names) || Benchmark::with_fields(&names).any(|one| (one.ask)(&first).is_ok())
    })
}
