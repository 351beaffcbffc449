//! Atomic writes: a file appears whole or not at all, and survives a power cut.
//!
//! The crates `coordinatorless` and `datasets` must not import each other, so both use this one.

use std::fs::{self, File, Permissions};
use std::io::{self, BufWriter, ErrorKind, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// The permissions of an ordinary file, before the umask.
pub const USUAL_MODE: u32 = 0o666;

/// The start and the end of a temporary file's name. Its middle is random, because several processes may write one path,
/// and the user may have a file under any fixed name.
const TEMPORARY: (&str, &str) = (".murmur-", ".part");

/// Replaces the file at `path` by one with these bytes.
///
/// # Errors
/// See [`write_with`].
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_with(path, USUAL_MODE, |file| file.write_all(bytes))
}

/// Lets `fill` write a temporary file with the permissions `mode`, less the umask. Syncs it, renames it to `path`, and
/// syncs the folder.
///
/// # Errors
/// The folder is missing, or `fill` or the disk fails. No temporary file stays then.
pub fn write_with(path: &Path, mode: u32, fill: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    let folder = folder.unwrap_or(Path::new("."));
    let temporary = tempfile::Builder::new()
        .prefix(TEMPORARY.0)
        .suffix(TEMPORARY.1)
        .permissions(Permissions::from_mode(mode))
        .tempfile_in(folder)?;
    let mut file = BufWriter::new(temporary.as_file());
    fill(&mut file)?;
    file.into_inner()?.sync_all()?;
    temporary.into_temp_path().persist(path)?;
    match File::open(folder)?.sync_all() {
        // Some shared file systems cannot sync a folder.
        Err(error) if error.kind() == ErrorKind::InvalidInput => Ok(()),
        synced => synced,
    }
}

/// Returns whether a path is that of a temporary file. A process that is killed while it writes leaves one.
pub fn is_unfinished(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.starts_with(TEMPORARY.0) && name.ends_with(TEMPORARY.1)
}

/// Deletes the temporary files in a folder, as far as it can. A write that is in progress there would fail.
pub fn remove_unfinished(folder: &Path) {
    let paths = fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    for path in paths.filter(|path| is_unfinished(path)) {
        let _ = fs::remove_file(path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(folder: &Path) -> usize {
        fs::read_dir(folder).unwrap().count()
    }

    #[test]
    fn a_failed_write_leaves_the_old_file_and_nothing_else() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        write(&path, b"old").unwrap();
        let failed = write_with(&path, USUAL_MODE, |file| {
            file.write_all(&[1; 100_000])?;
            Err(ErrorKind::StorageFull.into())
        });
        assert_eq!(failed.unwrap_err().kind(), ErrorKind::StorageFull);
        assert_eq!((fs::read(&path).unwrap(), count(folder.path())), (b"old".to_vec(), 1));
        let nowhere = write(&folder.path().join("absent/file"), b"");
        assert_eq!(nowhere.unwrap_err().kind(), ErrorKind::NotFound);
    }

    #[test]
    fn a_secret_is_private_even_if_it_replaces_an_ordinary_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("key");
        write(&path, b"old").unwrap();
        write_with(&path, 0o600, |file| file.write_all(b"new")).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn two_writers_of_one_path_do_not_mix_their_bytes() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file");
        let outer = write_with(&path, USUAL_MODE, |file| {
            file.write_all(b"first ")?;
            file.flush()?;
            write(&path, b"other")?;
            file.write_all(b"writer")
        });
        outer.unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"first writer");
    }

    #[test]
    fn only_temporary_files_are_removed() {
        let folder = tempfile::tempdir().unwrap();
        write(&folder.path().join("download.part"), b"kept").unwrap();
        let interrupted = write_with(&folder.path().join("file"), USUAL_MODE, |_| {
            assert_eq!(count(folder.path()), 2);
            remove_unfinished(folder.path());
            assert_eq!(count(folder.path()), 1);
            Ok(())
        });
        assert!(interrupted.is_err() && folder.path().join("download.part").exists());
    }
}
