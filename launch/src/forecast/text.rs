//! The size of a run's text, before the text is prepared.

use std::path::PathBuf;

use anyhow::Result;
use datasets::{Manifest, PrepareOptions, Survey};
use observer::output::usage;

/// Up to this many passes, repeated text is almost as good as new text (arXiv 2305.16264).
pub const MOST_EPOCHS: u64 = 4;
/// A survey reads this many bytes, which takes about a second.
const SURVEYED: usize = 4 << 20;

/// Returns the manifest if `sources` is one folder that `murmur data prepare` has written.
pub fn manifest_in(sources: &[PathBuf]) -> Option<Manifest> {
    let [folder] = sources else { return None };
    Manifest::from_bytes(&std::fs::read(datasets::manifest_path(folder)).ok()?).ok()
}

pub fn is_remote(sources: &[PathBuf]) -> bool {
    sources
        .iter()
        .any(|source| datasets::source::hub::url(source).is_some())
}

/// Estimates the tokens of a text. Asks servers only for the sizes of their files. Returns `None` if a size is unknown.
///
/// # Errors
/// The files cannot be listed or read (exit code 2).
pub fn survey(sources: &[PathBuf], options: &PrepareOptions) -> Result<Option<Survey>> {
    if let Some(manifest) = manifest_in(sources) {
        let mut survey = Survey::default();
        (survey.tokens, survey.token_bytes) = (manifest.tokens(datasets::Part::Train), manifest.token_bytes);
        return Ok(Some(survey));
    }
    let files = datasets::source::list(sources).map_err(usage)?.files;
    let survey = Survey::of(&files, options, SURVEYED);
    match &survey.fault {
        Some(fault) => Err(usage(format!("the text cannot be used: {fault}"))),
        None => Ok(files.iter().all(|file| file.bytes.is_some()).then_some(survey)),
    }
}
