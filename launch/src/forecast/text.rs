//! The size of a run's text, before the text is prepared.

use std::path::PathBuf;

use datasets::{Manifest, PrepareOptions, Survey};

use crate::prepared_ahead::Prepared;

/// Up to this many passes, repeated text is almost as good as new text (arXiv 2305.16264).
pub const MOST_EPOCHS: u64 = 4;
/// A survey reads this many bytes, which takes a few seconds.
pub const SURVEYED: u64 = 8 << 20;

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

/// Returns the tokens of a text: those that are prepared, or else an estimate. Returns `None` if it cannot be read.
pub fn estimated_tokens(sources: &[PathBuf], options: &PrepareOptions) -> Option<u64> {
    if let Some(manifest) = manifest_in(sources).or_else(|| Some(Prepared::find(sources, options)?.manifest)) {
        return Some(manifest.tokens(datasets::Part::Train));
    }
    let files = datasets::source::list(sources).ok()?.files;
    Some(Survey::of(&files, options, SURVEYED).ok()??.tokens(options.seq_len))
}
