//! Locks, free space, and files that appear whole.

use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result};

/// Returns whether a process uses a peer's directory.
pub fn is_in_use(dir: &Path) -> bool {
    File::open(dir.join("lock")).is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// Tells the peer that a page shows it, until the returned file is closed. The mark is a lock on the directory, so nothing is written.
///
/// # Errors
/// The directory cannot be opened or locked.
pub fn mark_as_shown(dir: &Path) -> std::io::Result<File> {
    let folder = File::open(dir)?;
    folder.lock_shared()?;
    Ok(folder)
}

/// Returns whether `murmur web` shows the peer in this directory.
pub fn is_shown(dir: &Path) -> bool {
    File::open(dir).is_ok_and(|folder| matches!(folder.try_lock(), Err(TryLockError::WouldBlock)))
}

/// Measures for how long a peer has been gone from a directory that it has used.
#[derive(Default)]
pub(crate) struct Absence {
    since: Option<Instant>,
    /// The time of the last change of the status, which shows a peer whose lock this machine cannot see.
    written: Option<SystemTime>,
}

impl Absence {
    /// Seconds after which a peer counts as gone. It may be restarting, and it renews its status more often than this.
    pub(crate) const PATIENCE_SECS: f64 = 25.0;

    /// Looks at the directory again, and returns the seconds of the absence so far.
    pub(crate) fn secs(&mut self, dir: &Path) -> f64 {
        let written = dir.join("status.json").metadata().and_then(|file| file.modified()).ok();
        let is_new = written.is_some_and(|written| self.written.replace(written) != Some(written));
        let was_used = dir.join("lock").exists() || (self.written.is_some() && !dir.exists());
        let is_gone = was_used && !is_in_use(dir) && !is_new;
        self.since = is_gone.then(|| self.since.unwrap_or_else(Instant::now));
        self.since.map_or(0.0, |since| since.elapsed().as_secs_f64())
    }
}

/// Returns the id of the process that has locked a peer's directory last. That process may run on another machine.
pub(crate) fn last_holder(dir: &Path) -> Option<u32> {
    fs::read_to_string(dir.join("lock")).ok()?.trim().parse().ok()
}

/// Returns the bytes that this user can still write to the disk of a folder, which need not exist yet.
pub fn free_disk(folder: &Path) -> Result<u64> {
    let folder = std::path::absolute(folder)?;
    let there = folder.ancestors().find(|folder| folder.exists()).unwrap_or(&folder);
    let disk =
        rustix::fs::statvfs(there).with_context(|| format!("cannot read the free space of {}", there.display()))?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Reads a file that another process may be replacing with [`write_whole`]. On a shared disk, the old file can vanish under
/// the reader: NFS then reports a stale handle, and FUSE a missing file.
///
/// # Errors
/// There is no such file, or the disk fails.
pub fn read_whole(path: &Path) -> std::io::Result<Vec<u8>> {
    // Unlike a lookup, a listing waits for a rename in progress.
    let is_listed = || {
        let entries = path.parent().and_then(|folder| fs::read_dir(folder).ok());
        entries.is_some_and(|all| all.flatten().any(|entry| entry.path() == path))
    };
    for pause in 0..10 {
        match fs::read(path) {
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle) && is_listed() =>
            {
                std::thread::sleep(Duration::from_millis(pause));
            }
            read => return read,
        }
    }
    fs::read(path)
}

/// Writes a file under a temporary name, then renames it, so that readers never see half a file.
///
/// # Errors
/// The disk fails.
pub fn write_whole(path: &Path, bytes: &[u8]) -> Result<()> {
    write_in_parts(path, &[bytes])
}

/// Does the same as [`write_whole`] for bytes that lie in several places.
///
/// # Errors
/// The disk fails.
pub fn write_in_parts(path: &Path, parts: &[&[u8]]) -> Result<()> {
    write_with_mode(path, parts, murmur_files::USUAL_MODE)
}

/// Does the same as [`write_in_parts`], and creates the file with the permissions `mode`, less the umask.
pub(crate) fn write_with_mode(path: &Path, parts: &[&[u8]], mode: u32) -> Result<()> {
    let written = murmur_files::write_with(path, mode, |file| {
        parts.iter().try_for_each(|part| file.write_all(part))
    });
    written.with_context(|| format!("cannot write {}", path.display()))
}

/// Sets the permissions of a file or folder to `mode`, so that other users of this machine cannot read it. Only logs a warning if this user may not
/// change them, as on many mounted volumes.
pub(super) fn make_private(path: &Path, mode: u32) -> std::io::Result<()> {
    let found = fs::metadata(path)?.permissions().mode() & 0o777;
    if found == mode {
        return Ok(());
    }
    match fs::set_permissions(path, fs::Permissions::from_mode(mode)) {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::PermissionDenied | ErrorKind::Unsupported | ErrorKind::InvalidInput
            ) =>
        {
            tracing::warn!(
                "other users of this machine may be able to read {}, and you are not allowed to change that",
                path.display()
            );
            Ok(())
        }
        changed => changed,
    }
}
