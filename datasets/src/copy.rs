//! Copies files, also to volumes whose permissions cannot be changed.

use std::fs::File;
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// Copies a file. A new file gets the permissions of `from`, less the umask.
///
/// [`std::fs::copy`] sets the permissions in a second step, which SMB shares and mounted buckets refuse.
///
/// # Errors
/// `from` cannot be read, or `to` cannot be written.
pub fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = File::open(from)?;
    let mode = source.metadata()?.permissions().mode() & 0o777;
    let mut copy = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(to)?;
    io::copy(&mut source, &mut copy).map(drop)
}
