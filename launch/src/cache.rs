//! A folder in the cache with the last few results of one kind, which take minutes to make.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result};
use observer::folders::{cache_home, create_cache};

/// The number of results that a shelf keeps. Each may have gigabytes.
const KEPT: usize = 3;

pub struct Shelf(PathBuf);

impl Shelf {
    pub fn named(name: &str) -> Self {
        Self(create_cache().join(name))
    }

    /// Returns a shelf that has been written to, and creates nothing.
    pub fn existing(name: &str) -> Option<Self> {
        let folder = cache_home().join(name);
        folder.is_dir().then_some(Self(folder))
    }

    /// Returns the folder with the result for `key`, and notes that it is in use.
    pub fn find(&self, key: &str) -> Option<PathBuf> {
        let folder = self.0.join(key);
        // A cache that cannot be written still serves.
        let _ = File::open(&folder).ok()?.set_modified(SystemTime::now());
        Some(folder)
    }

    /// Returns the folder with the result for `key`. If it is missing, `make` creates a folder at the path that it gets.
    /// Only one process at a time makes a result, and a result appears whole.
    pub fn find_or_make(&self, key: &str, make: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
        if let Some(folder) = self.find(key) {
            return Ok(folder);
        }
        let problem = || {
            format!(
                "cannot write to the cache {}; free some space, or set XDG_CACHE_HOME",
                self.0.display()
            )
        };
        let lock = fs::create_dir_all(&self.0).and_then(|()| File::create(self.0.with_extension("lock")));
        let lock = lock.with_context(problem)?;
        // Some network file systems have no locks.
        let _ = lock.lock();
        if let Some(folder) = self.find(key) {
            return Ok(folder);
        }
        self.make_room().with_context(problem)?;
        let aside = tempfile::Builder::new()
            .prefix(".")
            .tempdir_in(&self.0)
            .with_context(problem)?;
        let (made, folder) = (aside.path().join("result"), self.0.join(key));
        make(&made)?;
        fs::rename(made, &folder).with_context(problem)?;
        Ok(folder)
    }

    /// Removes what killed processes have left, and the results that were not used for the longest time.
    fn make_room(&self) -> std::io::Result<()> {
        let mut entries = Vec::new();
        for entry in fs::read_dir(&self.0)?.flatten().filter(|entry| entry.path().is_dir()) {
            match entry.file_name().to_string_lossy().starts_with('.') {
                true => fs::remove_dir_all(entry.path())?,
                false => entries.push((entry.metadata()?.modified()?, entry.path())),
            }
        }
        entries.sort();
        entries.iter().rev().skip(KEPT - 1).try_for_each(|(_, old)| {
            // A result vanishes whole, too.
            let aside = self.0.join(".old");
            fs::rename(old, &aside).and_then(|()| fs::remove_dir_all(aside))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_result_is_made_once_and_the_least_recently_used_one_goes() {
        let home = tempfile::tempdir().unwrap();
        let shelf = Shelf(home.path().join("shelf"));
        for (secs, key) in (1..).zip(["a", "b", "c"]) {
            let folder = shelf.find_or_make(key, |folder| Ok(fs::create_dir(folder)?)).unwrap();
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(secs);
            File::open(folder).unwrap().set_modified(time).unwrap();
        }
        shelf.find_or_make("a", |_| panic!("it is there")).unwrap();
        let failing = |folder: &Path| {
            fs::create_dir(folder)?;
            anyhow::bail!("halfway")
        };
        assert!(shelf.find_or_make("d", failing).is_err());
        assert_eq!(
            ["a", "b", "c", "d"].map(|key| shelf.find(key).is_some()),
            [true, false, true, false]
        );
    }
}
