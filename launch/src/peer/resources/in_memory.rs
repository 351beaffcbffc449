//! `--spare-disk`: keeps a peer's accumulators in memory while it runs.
//!
//! They lie in a folder of `/dev/shm`, where they outlast a killed process, and go back to the disk when the peer stops. A
//! file is named by its hash and appears whole, so a move that a kill has interrupted can simply be repeated.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use anyhow::{Context, Result};
use coordinatorless::types::Hash;
use coordinatorless::wire::Keys;
use observer::output::{Bytes, Progress, usage};
use observer::peer_dir::{OwnSettings, PeerDir, free_disk};

use super::capacity::{bytes_in, memory_for, most_accumulators};
use super::memory;
use crate::device::devices;
use crate::peer::accumulators::{all_accumulators, find_accumulator};
use crate::peer::context::RunContext;

const MEMORY: &str = "/dev/shm";
/// The name of a copy until it is whole.
const UNNAMED: &str = "unnamed";

/// The two folders of a peer's accumulators. Moves the accumulators to the disk when it is dropped.
pub struct InMemory {
    disk: PathBuf,
    memory: PathBuf,
}

/// Returns the folder in memory of the peer with these keys. A copy of its directory gets another one.
pub fn folder_of(dir: &PeerDir, keys: &Keys) -> io::Result<PathBuf> {
    let name = Hash::of(&[&keys.secret()[..], &dir.path().metadata()?.ino().to_le_bytes()].concat());
    Ok(Path::new(MEMORY).join(format!("murmur-{name}")))
}

/// Returns the target of `path` if it is the link into memory that a killed peer of release 0.2 leaves in place of its
/// folder. Other links are the user's.
pub(super) fn released_link(path: &Path) -> Option<PathBuf> {
    let target = fs::read_link(path).ok();
    target.filter(|target| target.to_string_lossy().starts_with(&format!("{MEMORY}/murmur-")))
}

impl InMemory {
    /// Moves the accumulators that a killed process has left in memory to the disk.
    ///
    /// # Errors
    /// The disk fails.
    pub fn restore(dir: &PeerDir, keys: &Keys) -> Result<Self> {
        let this = Self {
            disk: dir.accumulators(),
            memory: folder_of(dir, keys)?,
        };
        let restored = this.replace_released_link().and_then(|()| this.move_to_disk());
        restored.with_context(|| format!("cannot restore {}", this.disk.display()))?;
        Ok(this)
    }

    /// Copies the accumulators into memory, and returns their folder.
    ///
    /// # Errors
    /// The memory has no room for them beside training (exit code 2), or the disk fails.
    pub fn begin(&self, context: &RunContext, local: &OwnSettings) -> Result<PathBuf> {
        let files = most_accumulators(&context.config)?;
        let needed = (4 * context.local_state_len() as u64 * files).max(bytes_in(&self.disk));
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
        self.copy_to_memory()
            .with_context(|| format!("--spare-disk: cannot use {MEMORY}"))?;
        Progress::new(false).line(&format!(
            "This peer keeps up to {} of unsent work in memory (--spare-disk). A power cut can lose it. If the last round is audited then, this peer misses that audit, which can cost points.",
            Bytes(needed)
        ));
        Ok(self.memory.clone())
    }

    /// Copies the accumulators to the disk. Threads can still use those in memory.
    pub fn save(&self) -> io::Result<()> {
        copy_own(&self.memory, &self.disk)
    }

    fn copy_to_memory(&self) -> io::Result<()> {
        DirBuilder::new().mode(0o700).create(&self.memory)?;
        copy_own(&self.disk, &self.memory)
    }

    fn move_to_disk(&self) -> io::Result<()> {
        self.save()?;
        let _absent = fs::remove_dir_all(&self.memory);
        Ok(())
    }

    /// Release 0.2 has the accumulators behind a link, or in `accumulator.new` while it makes or removes that link.
    fn replace_released_link(&self) -> io::Result<()> {
        // In a copy of a directory, the link leads to the files of the original, which stay.
        if let Some(target) = released_link(&self.disk) {
            fs::remove_file(&self.disk)?;
            copy_own(&target, &self.disk)?;
        }
        let aside = self.disk.with_extension("new");
        copy_own(&aside, &self.disk)?;
        let _absent = fs::remove_dir_all(aside);
        Ok(())
    }
}

impl Drop for InMemory {
    fn drop(&mut self) {
        if let Err(error) = self.move_to_disk() {
            tracing::warn!(
                "this peer's unsent work stays in {} until its next start: {error}",
                self.memory.display()
            );
        }
    }
}

/// Prepares the copies on `disk` for a round that begins with the accumulator `root`. Deletes those that `memory` no longer
/// needs, or brings them back if the system has emptied it.
pub(in crate::peer) fn reconcile(memory: &Path, disk: &Path, root: Hash) -> io::Result<()> {
    let held = all_accumulators(memory);
    if held.is_empty() && find_accumulator(disk, root).is_some() {
        DirBuilder::new().recursive(true).mode(0o700).create(memory)?;
        return copy_own(disk, memory);
    }
    for (_, copy) in all_accumulators(disk) {
        let is_held = held.iter().any(|(_, file)| file.file_name() == copy.file_name());
        if !held.is_empty() && !is_held && !copy.ends_with(UNNAMED) {
            fs::remove_file(copy)?;
        }
    }
    Ok(())
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let all = fs::read_dir(folder).into_iter().flatten().flatten();
    all.map(|entry| entry.path())
}

/// Copies the accumulators in `from`, unless another user has made that folder in memory, as anybody can after a reboot.
pub(in crate::peer) fn copy_own(from: &Path, to: &Path) -> io::Result<()> {
    // A backup and the peer's stop would write the same unnamed file.
    static COPYING: Mutex<()> = Mutex::new(());
    let _turn = COPYING.lock();
    let is_own = |found: fs::Metadata| !from.starts_with(MEMORY) || found.uid() == rustix::process::geteuid().as_raw();
    match from.symlink_metadata().is_ok_and(is_own) {
        true => copy_missing(from, to),
        false => Ok(()),
    }
}

/// Copies the files of a folder that `to` lacks. Keeps their times, which give the order of the accumulators.
fn copy_missing(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to)?;
    let copy_entry = |path: PathBuf| {
        let (found, name) = (path.metadata()?, path.file_name().unwrap_or_default());
        let (target, unnamed) = (to.join(name), to.join(UNNAMED));
        let finish = |file: &Path| {
            let file = File::open(file)?;
            file.set_modified(found.modified()?).and_then(|()| file.sync_all())
        };
        if found.is_dir() {
            return copy_missing(&path, &target).and_then(|()| finish(&target));
        }
        let is_whole = name.to_str().and_then(Hash::from_hex).is_some();
        if is_whole && !target.exists() {
            datasets::copy_file(&path, &unnamed)?;
            finish(&unnamed)?;
            fs::rename(unnamed, target)?;
        }
        Ok(())
    };
    entries(from).try_for_each(|path| match copy_entry(path) {
        // A thread that has not ended yet may still delete old files.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        copied => copied,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_follow_the_memory_and_refill_it() {
        let home = tempfile::tempdir().unwrap();
        let [memory, disk] = ["memory", "disk"].map(|name| home.path().join(name));
        let name = |round: u8| format!("0/{}", Hash::of(&[round]));
        fs::create_dir_all(memory.join("0")).unwrap();
        for round in 2..6 {
            fs::write(memory.join(name(round)), [round]).unwrap();
            let _absent = fs::remove_file(memory.join(name(round - 2)));
            reconcile(&memory, &disk, Hash::of(&[round])).unwrap();
            copy_own(&memory, &disk).unwrap();
        }
        fs::remove_dir_all(&memory).unwrap();
        reconcile(&memory, &disk, Hash::of(&[5])).unwrap();
        assert_eq!(entries(&disk.join("0")).count(), 2);
        assert_eq!(
            [4, 5].map(|round| fs::read(memory.join(name(round))).unwrap()),
            [[4], [5]]
        );
    }

    #[test]
    fn a_start_gathers_the_accumulators_wherever_a_kill_has_left_them() {
        let home = tempfile::tempdir().unwrap();
        let folders = InMemory {
            disk: home.path().join("accumulator"),
            memory: home.path().join("memory"),
        };
        let name = |work: &str| format!("0/{}", Hash::of(work.as_bytes()));
        let places = ["accumulator", "memory", "accumulator.new"];
        for place in places {
            fs::create_dir_all(home.path().join(place).join("0")).unwrap();
            fs::write(home.path().join(place).join(name(place)), place).unwrap();
        }
        fs::write(folders.memory.join("0/unnamed"), "half").unwrap();
        folders.replace_released_link().unwrap();
        folders.move_to_disk().unwrap();
        folders.copy_to_memory().unwrap();
        assert_eq!(
            [&folders.disk, &folders.memory].map(|folder| all_accumulators(folder).len()),
            [3, 3]
        );
        folders.move_to_disk().unwrap();
        for place in places {
            assert_eq!(fs::read(folders.disk.join(name(place))).unwrap(), place.as_bytes());
        }
        let counts = [home.path(), &folders.disk.join("0")].map(|folder| entries(folder).count());
        assert_eq!(counts, [1, 3]);
    }
}
