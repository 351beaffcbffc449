//! `--spare-disk`: keeps a peer's accumulators in memory while it runs.
//!
//! The folder `accumulator` becomes a link into `/dev/shm`, so all readers find the files as usual, and the files outlast a
//! killed process. They go back to the disk when the peer stops.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use coordinatorless::types::Hash;
use coordinatorless::wire::Keys;
use observer::output::{Bytes, Progress, usage};
use observer::peer_dir::{OwnSettings, PeerDir, free_disk};

use super::capacity::{bytes_in, memory_for, most_accumulators};
use super::memory;
use crate::device::devices;
use crate::peer::context::RunContext;

const MEMORY: &str = "/dev/shm";

/// Moves the accumulators back to the disk when it is dropped.
pub struct InMemory {
    link: PathBuf,
    folder: PathBuf,
}

impl InMemory {
    /// Moves the accumulators that a killed process has left in memory to the disk.
    ///
    /// # Errors
    /// The disk fails.
    pub fn restore(dir: &PeerDir, keys: &Keys) -> Result<Self> {
        // A copy of the directory gets a folder of its own.
        let name = Hash::of(&[&keys.secret()[..], &dir.path().metadata()?.ino().to_le_bytes()].concat());
        let this = Self {
            link: dir.accumulators(),
            folder: Path::new(MEMORY).join(format!("murmur-{name}")),
        };
        this.to_disk()
            .with_context(|| format!("cannot restore {}", this.link.display()))?;
        Ok(this)
    }

    /// Moves the accumulators into memory.
    ///
    /// # Errors
    /// The memory has no room for them beside training (exit code 2), or the disk fails.
    pub fn begin(&self, context: &RunContext, local: &OwnSettings) -> Result<()> {
        let files = most_accumulators(&context.config)?;
        let needed = (4 * context.local_state_len() as u64 * files).max(bytes_in(&self.link));
        let devices = devices(local.device.as_deref())?;
        let training = memory_for(&context.config, context.graph(), &devices, local.stream_blocks)?;
        let beside = memory::free().map_or(u64::MAX, |free| free.bytes.saturating_sub(training));
        let free = free_disk(Path::new(MEMORY))?.min(beside);
        if needed > free {
            return Err(usage(format!(
                "--spare-disk needs {} in {MEMORY}, and this machine has {} to spare; give a container more with --shm-size, or start with --spare-disk=false",
                Bytes(needed),
                Bytes(free)
            )));
        }
        self.to_memory()
            .with_context(|| format!("--spare-disk: cannot use {MEMORY}"))?;
        Progress::new(false).line(&format!(
            "This peer keeps up to {} of unsent work in memory (--spare-disk). A power cut loses it. If one of the last two rounds is audited then, that costs the pay of {} rounds.",
            Bytes(needed),
            context.config.verification.unopened_costs()
        ));
        Ok(())
    }

    fn to_memory(&self) -> io::Result<()> {
        let _absent = fs::remove_dir_all(&self.folder);
        DirBuilder::new().mode(0o700).create(&self.folder)?;
        fs::create_dir_all(&self.link)?;
        copy(&self.link, &self.folder)?;
        let _absent = fs::remove_dir_all(self.aside());
        fs::rename(&self.link, self.aside())?;
        symlink(&self.folder, &self.link)?;
        fs::remove_dir_all(self.aside())
    }

    /// The folder that has all accumulators in the moment when the link replaces the folder, or the folder the link.
    fn aside(&self) -> PathBuf {
        self.link.with_extension("new")
    }

    /// Leaves a link alone that is not one of Murmur's. The user may have linked the folder to another disk.
    fn to_disk(&self) -> io::Result<()> {
        let aside = self.aside();
        if self.link.symlink_metadata().is_err() && aside.exists() {
            let _absent = fs::remove_dir_all(&self.folder);
            return fs::rename(aside, &self.link);
        }
        let is_own = |target: PathBuf| target.to_string_lossy().starts_with(&format!("{MEMORY}/murmur-"));
        if !fs::read_link(&self.link).is_ok_and(is_own) {
            return Ok(());
        }
        let _absent = fs::remove_dir_all(&aside);
        fs::create_dir(&aside)?;
        // After a reboot, the folder is gone, or another user has made it.
        if self
            .link
            .metadata()
            .is_ok_and(|found| found.uid() == rustix::process::geteuid().as_raw())
        {
            copy(&self.link, &aside)?;
        }
        fs::remove_file(&self.link)?;
        fs::rename(aside, &self.link)?;
        let _absent = fs::remove_dir_all(&self.folder);
        Ok(())
    }
}

impl Drop for InMemory {
    fn drop(&mut self) {
        if let Err(error) = self.to_disk() {
            tracing::warn!(
                "this peer's unsent work stays in {} until its next start: {error}",
                self.folder.display()
            );
        }
    }
}

/// Copies the content of a folder with its times, which give the order of the accumulators.
fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let copy_entry = |entry: fs::DirEntry| {
        let (found, target) = (entry.metadata()?, to.join(entry.file_name()));
        match found.is_dir() {
            true => fs::create_dir(&target).and_then(|()| copy(&entry.path(), &target))?,
            false => drop(fs::copy(entry.path(), &target)?),
        }
        let file = File::open(target)?;
        file.set_modified(found.modified()?).and_then(|()| file.sync_all())
    };
    fs::read_dir(from)?.try_for_each(|entry| match copy_entry(entry?) {
        // A thread that has not ended yet may still delete old files.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        copied => copied,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kill_in_the_middle_of_a_move_loses_nothing() {
        let home = tempfile::tempdir().unwrap();
        let moved = InMemory {
            link: home.path().join("accumulator"),
            folder: home.path().join("memory"),
        };
        fs::create_dir(moved.aside()).unwrap();
        fs::write(moved.aside().join("7"), "work").unwrap();
        moved.to_disk().unwrap();
        assert_eq!(fs::read(moved.link.join("7")).unwrap(), b"work");
    }
}
