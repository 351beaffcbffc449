//! The file of `murmur doctor --report`.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use observer::output::usage;

use super::check::Check;

/// Takes each check as soon as it is done, so that a crash of the driver leaves those before it.
pub struct Report {
    path: PathBuf,
    /// The first error replaces the file.
    file: std::io::Result<File>,
}

impl Report {
    /// # Errors
    /// The file exists, or cannot be created (exit code 2).
    pub fn create(path: &Path) -> Result<Self> {
        let refused = |error| usage(format!("--report {}: {error}; name a new file", path.display()));
        Ok(Self {
            file: Ok(File::create_new(path).map_err(refused)?),
            path: path.to_owned(),
        })
    }

    pub fn add(&mut self, check: &Check) {
        if let Ok(file) = &mut self.file
            && let Err(error) = writeln!(file, "{check}")
        {
            self.file = Err(error);
        }
    }

    /// Tells the user what to do with the file.
    ///
    /// # Errors
    /// A check could not be written.
    pub fn finish(self) -> Result<()> {
        let path = self.path.display();
        self.file.with_context(|| format!("cannot write {path}"))?;
        eprintln!(
            "The report is in {path}. Please paste it into the form \"GPU report\" among the issues of Murmur's repository."
        );
        Ok(())
    }
}
