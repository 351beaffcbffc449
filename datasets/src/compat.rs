//! Released functions that Murmur itself does not call. Each keeps its path, and passes its work on.

use std::path::Path;

use crate::manifest::Manifest;
use crate::provenance::{CheckError, Provenance, ReadSequence, check_by_rules};
use crate::vocabulary::Vocabulary;

#[deprecated(note = "use `check_by_rules`")]
pub fn check(
    manifest: &Manifest,
    list: &Provenance,
    file: usize,
    path: &Path,
    vocabulary: &Vocabulary,
    most: u64,
    read: ReadSequence<'_>,
) -> Result<u64, CheckError> {
    let vocabulary = vocabulary.by_rules(list.rules(manifest))?;
    check_by_rules(manifest, list, file, path, &vocabulary, most, read)
}
