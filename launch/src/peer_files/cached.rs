//! A file that is replaced so often that it should stay in the system's cache, and never wear the disk.
//!
//! Linux writes a file half a minute after its creation, unless it has been deleted by then. But some file systems write it at
//! once if it is renamed over another, so the old one is deleted first. The file outlasts a killed process. After a power cut it
//! may be missing or damaged, so readers must check its contents.

use std::fs;
use std::io;
use std::path::PathBuf;

pub struct CachedFile(pub PathBuf);

impl CachedFile {
    fn aside(&self) -> PathBuf {
        self.0.with_extension("next")
    }

    pub fn write(&self, bytes: &[u8]) -> io::Result<()> {
        fs::write(self.aside(), bytes)?;
        let _absent = fs::remove_file(&self.0);
        fs::rename(self.aside(), &self.0)
    }

    /// Finds the file under either of its names, also while it is being replaced.
    pub fn read(&self) -> Option<Vec<u8>> {
        [&self.0, &self.aside(), &self.0]
            .into_iter()
            .find_map(|path| fs::read(path).ok())
    }

    pub fn remove(&self) {
        for path in [&self.0, &self.aside()] {
            let _absent = fs::remove_file(path);
        }
    }
}
