//! The tokens that `murmur init` has prepared, which `murmur new` takes if the files and the settings are still the same.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use datasets::source::SourceFile;
use datasets::{Dataset, Manifest, PrepareError, PrepareOptions, Report, manifest_path};
use observer::output::{describe, usage};

use crate::cache::Shelf;

const SHELF: &str = "prepared";
const REPORT: &str = "report.json";

pub struct Prepared {
    /// The data folder.
    pub folder: PathBuf,
    pub manifest: Manifest,
    pub report: Report,
}

impl Prepared {
    /// Prepares the `files` of these sources. Returns `None` if the result cannot be kept, as for a pipe or a full disk.
    ///
    /// # Errors
    /// The text cannot be used (exit code 2).
    pub fn make(sources: &[PathBuf], files: &[SourceFile], options: &PrepareOptions) -> Result<Option<Self>> {
        let Some(key) = datasets::prepare::key(files, options) else {
            return Ok(None);
        };
        let made = Shelf::named(SHELF).find_or_make(&key, |entry| {
            let (_, report) = datasets::prepare(sources, &entry.join("data"), options)?;
            Ok(fs::write(entry.join(REPORT), serde_json::to_vec(&report)?)?)
        });
        match made {
            Ok(entry) => Ok(Self::read(&entry)),
            Err(error) if matches!(error.downcast_ref(), None | Some(PrepareError::File(_))) => {
                tracing::debug!("the text's size stays an estimate: {}", describe(&error));
                Ok(None)
            }
            Err(error) => Err(usage(error)),
        }
    }

    pub fn find(sources: &[PathBuf], options: &PrepareOptions) -> Option<Self> {
        let shelf = Shelf::existing(SHELF)?;
        let key = datasets::prepare::key(&datasets::source::list(sources).ok()?.files, options)?;
        Self::read(&shelf.find(&key)?)
    }

    /// Returns `None` if a file is missing or damaged.
    fn read(entry: &Path) -> Option<Self> {
        let folder = entry.join("data");
        let manifest = Manifest::from_bytes(&fs::read(manifest_path(&folder)).ok()?).ok()?;
        let verified = Dataset::open(&folder, &manifest.root()).ok()?.verify().ok()?;
        let report = serde_json::from_slice(&fs::read(entry.join(REPORT)).ok()?).ok()?;
        (verified.missing == 0).then_some(Self {
            folder,
            manifest,
            report,
        })
    }
}
