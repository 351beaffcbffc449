//! An [`Intake`] chooses the files that a new run reads before its first round. The run takes only as many files of a large
//! remote text as its tokens need. They are spread evenly over the text, and are the same at each attempt.
//!
//! This module is internal: only Murmur's own crates may use it, and any release may change it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::manifest::{Manifest, token_bytes};
use crate::order::MIXED_BLOCKS;
use crate::prepare::{PrepareError, PrepareOptions, Streaming, found_in, make_aside, pins, prepare_found};
use crate::progress::Report;
use crate::source::hub::{Origin, Ranges};
use crate::source::spans::{Access, must_have_spans, probe};
use crate::source::{Found, Place, SourceError, SourceFile, hub};
use crate::stream::{Listed, Portion, count_for};
use crate::survey::{Survey, estimate};

/// A text whose downloads have up to so many bytes is taken whole.
pub const SMALL_BYTES: u64 = 1 << 30;
/// The least that is taken of a larger text, so that a short run still sees several small files.
const LEAST_BYTES: u64 = 64 << 20;
/// The files should have this many times the run's tokens, since their tokens are only estimated.
pub const MARGIN: f64 = 1.1;
/// A survey reads this many bytes, which takes a few seconds.
pub const SURVEYED: u64 = 8 << 20;

/// The demands of a run on its text.
#[derive(Clone, Copy, Debug, Default)]
pub struct Demand {
    /// The tokens to train on; `None` if the run has no end.
    pub tokens: Option<u64>,
    /// `None` if the text is prepared with a shuffle.
    pub stream: Option<StreamOptions>,
}

#[derive(Clone, Copy, Debug)]
pub struct StreamOptions {
    /// The bytes of files to read before the first round.
    pub first_bytes: u64,
    /// See [`Streaming`].
    pub kept_bytes: u64,
    pub is_legacy: bool,
    /// Judges the URLs of other servers than the user's Hub.
    pub allows: fn(&str) -> bool,
}

/// The estimated bytes that a text takes before the first round.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cost {
    pub download: u64,
    /// Disk space during the preparation, and after it.
    pub peak: u64,
    pub kept: u64,
}

impl Cost {
    /// `tokens` are the bytes of all blocks, and `scratch` those of the downloads that lie on the disk together.
    pub fn new(download: u64, tokens: u64, scratch: u64, stream: Option<StreamOptions>) -> Self {
        let kept = stream.map_or(tokens, |stream| tokens.min(stream.kept_bytes));
        // The shuffle holds the tokens twice, when the downloads are gone.
        let peak = kept.saturating_add(stream.map_or(scratch.max(tokens), |_| scratch));
        Self { download, peak, kept }
    }

    /// Adds the cost of a text that is read afterwards.
    #[must_use]
    pub fn then(self, next: Self) -> Self {
        Self {
            download: self.download.saturating_add(next.download),
            peak: self.peak.max(self.kept.saturating_add(next.peak)),
            kept: self.kept.saturating_add(next.kept),
        }
    }
}

/// The chosen files of a text.
pub struct Intake {
    found: Found,
    stream: Option<(Portion, StreamOptions)>,
    /// The estimated tokens of the chosen files; `None` for a text that is taken whole without a survey.
    pub tokens: Option<u64>,
    pub cost: Cost,
    /// The estimated bytes that a member fetches for one block; `None` unless the text is streamed.
    pub block_download: Option<u64>,
}

impl Intake {
    /// Lists the sources, and chooses the files for the data set `out`.
    pub fn of(sources: &[PathBuf], out: &Path, options: &PrepareOptions, demand: Demand) -> Result<Self, PrepareError> {
        let mut found = found_in(sources, out, options)?;
        for file in found.files.iter_mut().filter(|_| demand.stream.is_some()) {
            if let (Place::There(url), None) = (&file.place, file.bytes) {
                file.bytes = hub::size_of(&file.name, url)?;
            }
        }
        let options = &demand.stream.map_or_else(|| options.clone(), |_| tolerant(options));
        let survey = needs_survey(&found, demand).then(|| Survey::of(&found.files, options, SURVEYED));
        Ok(Self::choose(
            found,
            survey.transpose()?.flatten().as_ref(),
            options,
            demand,
        )?)
    }

    /// Chooses among files that are listed and surveyed already.
    ///
    /// # Errors
    /// The text should be streamed, but cannot be.
    pub fn choose(
        mut found: Found,
        survey: Option<&Survey>,
        options: &PrepareOptions,
        demand: Demand,
    ) -> Result<Self, SourceError> {
        let access = demand
            .stream
            .map(|stream| must_stream(&found.files, survey, options, stream))
            .transpose()?
            .flatten();
        let Some(survey) = survey.filter(|_| needs_survey(&found, demand)) else {
            let cost = Cost::new(
                downloads(&found.files),
                estimate(&found.files, options),
                scratch(&found.files),
                None,
            );
            return Ok(Self {
                found,
                stream: None,
                tokens: None,
                block_download: None,
                cost,
            });
        };
        let all = sizes(&found.files).fold(0, u64::saturating_add) as f64;
        let per_byte = survey.tokens(options.seq_len).max(1) as f64 / all;
        let trained = per_byte * (1.0 - f64::from(options.held_out_permille) / 1000.0);
        let needed = demand.tokens.map(|tokens| tokens as f64 / trained);
        let wanted = needed.map_or(u64::MAX, |bytes| ((bytes * MARGIN) as u64).max(LEAST_BYTES));
        // A user who also names own files wants all of those, in their share.
        let is_remote = found
            .files
            .iter()
            .all(|file| hub::url(&file.name).is_some() && file.bytes.is_some());
        let mut stream = None;
        if demand.stream.is_some() || (is_remote && wanted < all as u64) {
            found.files = spread(found.files);
            stream = demand.stream.map(|stream| {
                // Protocol 18 repeats only the last portion, so a run of several epochs has only one.
                let early = if stream.is_legacy && needed > Some(all * MARGIN) {
                    wanted
                } else {
                    stream.first_bytes
                };
                (first_portion(&found.files, wanted, early), stream)
            });
            let count = count_for(sizes(&found.files), wanted);
            found
                .files
                .truncate(stream.as_ref().map_or(count, |(portion, _)| portion.files.len()));
        }
        let tokens = (sizes(&found.files).fold(0, u64::saturating_add) as f64 * per_byte) as u64;
        let width = token_bytes(options.tokenizer.size(), survey.conversations().next().is_some()) as u64;
        let (download, scratch) = match &stream {
            Some((portion, _)) => (portion.bytes(), portion.scratch_bytes()),
            None => (downloads(&found.files), scratch(&found.files)),
        };
        let block_download = access.map(|access| {
            let own = (options.block_bytes / width) as f64 / per_byte * access.text_share;
            let blocks_of_request = if access.is_packed { MIXED_BLOCKS } else { 1 };
            own.min(all) as u64 + access.excess_bytes / blocks_of_request
        });
        let cost = Cost::new(download, tokens.saturating_mul(width), scratch, demand.stream);
        Ok(Self {
            found,
            stream,
            tokens: Some(tokens),
            block_download,
            cost,
        })
    }

    /// Makes the data set. Takes the same arguments as [`Self::of`].
    pub fn prepare(
        self,
        sources: &[PathBuf],
        out: &Path,
        options: &PrepareOptions,
    ) -> Result<(Manifest, Report), PrepareError> {
        let Some((mut portion, stream)) = self.stream else {
            return prepare_found(sources, self.found, out, options);
        };
        if !stream.is_legacy {
            hub::public::add_hashes(portion.files.iter_mut().chain(&mut portion.unread).collect())?;
        }
        let streaming = Streaming {
            portion: &portion,
            options: &tolerant(options),
            origin: &Arc::new(Origin::new(Ranges::default(), stream.allows)),
            is_legacy: stream.is_legacy,
            held_out: &BTreeSet::new(),
            kept_bytes: stream.kept_bytes,
            stop: &AtomicBool::new(false),
        };
        let (manifest, mut report) = make_aside(out, |dir| {
            pins::save(sources, &self.found.files, dir)?;
            streaming.write(dir)
        })?;
        report.skipped = self.found.skipped.and(report.skipped);
        Ok((manifest, report))
    }
}

/// Returns options that leave out damaged rows and vanished files, which no member can mend.
fn tolerant(options: &PrepareOptions) -> PrepareOptions {
    PrepareOptions {
        skips_bad: true,
        ..options.clone()
    }
}

/// Orders the files so that those in any stretch lie evenly among all names. The multiples of the golden ratio, modulo one,
/// have that property.
fn spread(mut files: Vec<SourceFile>) -> Vec<SourceFile> {
    const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;
    files.sort_by(|a, b| a.name.cmp(&b.name));
    let mut numbered = Vec::from_iter((1..).zip(files));
    numbered.sort_by_key(|(number, _)| GOLDEN.wrapping_mul(*number));
    numbered.into_iter().map(|(_, file)| file).collect()
}

/// Takes the `early` bytes of those that are `wanted`. Only a commit fixes the content of an unread file, so a text with
/// other files has no later portions.
fn first_portion(files: &[SourceFile], wanted: u64, early: u64) -> Portion {
    let all = Vec::from_iter(files.iter().map(listed));
    match all.iter().all(|file| hub::public::is_pinned(&file.name)) {
        true => Portion::first(&all, wanted.min(early)),
        false => Portion {
            unread: Vec::new(),
            ..Portion::first(&all, wanted)
        },
    }
}

fn needs_survey(found: &Found, demand: Demand) -> bool {
    demand.stream.is_some() || downloads(&found.files) > SMALL_BYTES
}

fn sizes(files: &[SourceFile]) -> impl Iterator<Item = u64> {
    files.iter().map(|file| file.bytes.unwrap_or(0))
}

fn remote_sizes(files: &[SourceFile]) -> impl Iterator<Item = u64> {
    files
        .iter()
        .filter(|file| matches!(file.place, Place::There(_)))
        .filter_map(|file| file.bytes)
}

fn downloads(files: &[SourceFile]) -> u64 {
    remote_sizes(files).fold(0, u64::saturating_add)
}

/// One file is read while the next one arrives.
fn scratch(files: &[SourceFile]) -> u64 {
    remote_sizes(files)
        .max()
        .unwrap_or(0)
        .saturating_mul(2)
        .min(downloads(files))
}

fn listed(file: &SourceFile) -> Listed {
    Listed {
        name: file.name.to_string_lossy().into_owned(),
        bytes: file.bytes.unwrap_or(0),
        hash: None,
    }
}

/// Checks the names of all files, and tries the first and the last one as a member would. Returns the costlier access.
fn must_stream(
    files: &[SourceFile],
    survey: Option<&Survey>,
    options: &PrepareOptions,
    stream: StreamOptions,
) -> Result<Option<Access>, SourceError> {
    let is_plain = survey.is_some_and(|survey| survey.conversations().next().is_none());
    let origin = Origin::new(Ranges::default(), stream.allows);
    let mut accesses = Vec::new();
    for (number, file) in files.iter().enumerate() {
        let listed = listed(file);
        origin.url(&listed)?;
        let refused = |reason: &str| SourceError::Remote {
            name: listed.name.clone(),
            reason: reason.to_owned(),
        };
        if !is_plain || file.bytes.is_none() {
            return Err(refused("only plain text in files of a known size can be streamed"));
        }
        must_have_spans(&listed, stream.is_legacy).map_err(refused)?;
        if number == 0 || number + 1 == files.len() {
            accesses.push(probe(&listed, &origin, &options.reading, stream.is_legacy)?);
        }
    }
    Ok(accesses.into_iter().max_by_key(|access| access.excess_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns 600 files of 10 bytes: a hundred for each of six topics.
    fn files(folder: &str) -> Vec<SourceFile> {
        let file = |number| SourceFile {
            name: format!("{folder}/{}/{number}.jsonl", number / 100).into(),
            bytes: Some(10),
            place: Place::There(String::new()),
        };
        (0..600).map(file).collect()
    }

    #[test]
    fn every_portion_has_the_topics_in_about_their_shares() {
        for portion in spread(files("text")).windows(30) {
            for topic in (0..6).map(|topic| format!("text/{topic}")) {
                let count = portion.iter().filter(|file| file.name.starts_with(&topic)).count();
                assert!((4..=6).contains(&count), "{count} files of {topic}");
            }
        }
    }

    #[test]
    fn only_files_at_a_commit_stay_unread() {
        let counts = |folder: &str| {
            let portion = first_portion(&files(folder), 995, 15);
            (portion.files.len(), portion.unread.len())
        };
        assert_eq!(counts(&format!("hf://datasets/a/b@{}", "8".repeat(40))), (2, 598));
        assert_eq!(counts("https://text.example"), (100, 0));
    }
}
