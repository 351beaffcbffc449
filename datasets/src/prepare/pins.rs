//! Remembers the commits at which a preparation began, so that it continues after a data set on the Hub has changed.

use std::fs;
use std::path::{Path, PathBuf};

use crate::dataset::write_whole;
use crate::progress::{is_saved, pins_path};
use crate::shuffle::FileError;
use crate::source::{self, Found, SourceError, SourceFile, hub};

/// Lists the files of the sources, at the commits of the unfinished preparation in `dir` if the Hub still has those.
pub(crate) fn list(sources: &[PathBuf], dir: &Path) -> Result<Found, SourceError> {
    let earlier = || {
        let [named, pinned]: [Vec<PathBuf>; 2] = serde_json::from_slice(&fs::read(pins_path(dir)).ok()?).ok()?;
        (named == sources && is_saved(dir)).then(|| source::list(&pinned).ok())?
    };
    earlier().map_or_else(|| source::list(sources), Ok)
}

/// Notes in `dir` from which commits the `files` of these sources come.
pub(crate) fn save(sources: &[PathBuf], files: &[SourceFile], dir: &Path) -> Result<(), FileError> {
    let (pinned, path) = (hub::at_commits(sources, files), pins_path(dir));
    // JSON cannot hold a path that is not UTF-8.
    match serde_json::to_vec(&[sources, &pinned]) {
        Ok(bytes) if pinned != sources => write_whole(&path, &bytes).map_err(|error| FileError::new(&path, error)),
        _ => Ok(()),
    }
}
