//! Checks that a directory can hold a peer's files, before anything is prepared or promised to others.

use std::fs::{self, TryLockError};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use observer::mounts::{is_lost_with_container, temporary_place};
use observer::output::{quoted, usage};
use observer::peer_dir::{PeerDir, is_in_use};
use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::process::geteuid;

use super::in_memory::released_link;

/// Files that a peer changes in place.
const CHANGED: [&str; 4] = ["events.jsonl", "lock", "port", "records.redb"];
/// Files that a peer only reads, or replaces by new ones.
const READ: [&str; 7] = [
    "key",
    "met.json",
    "peer.toml",
    "run.toml",
    "start.graph",
    "start.safetensors",
    "status.json",
];
/// Folders in which a peer changes files in place.
const CHANGED_FOLDERS: [&str; 2] = ["blobs", "wal"];
/// Folders in which a peer adds, reads and deletes files, but changes none.
const FOLDERS: [&str; 3] = ["accumulator", "snapshots", crate::model::start_model::FOLDER];

/// Checks that this user can keep a peer's files in `dir`, which need not exist yet.
///
/// # Errors
/// Exit code 2. The message names the path that is in the way, the user, and a way out.
pub fn must_be_usable(dir: &PeerDir) -> Result<()> {
    let path = std::path::absolute(dir.path()).map_err(|error| {
        usage(format!(
            "cannot tell in which folder this command runs ({error}); change to one that exists"
        ))
    })?;
    // Removes a slash at the end of the path. With the slash, the system would follow a symbolic link instead of
    // reporting it.
    let path: PathBuf = path.components().collect();
    let is_there = |path: &&Path| path.symlink_metadata().is_ok();
    let there = path.ancestors().find(is_there).unwrap_or(Path::new("/"));
    let place = Place { dir: &path };
    place.must_be_folder(there)?;
    must_have_locks(there)?;
    // The files of a running peer are not checked, because they change all the time. The directory's lock will refuse a
    // second peer.
    if there != path || is_in_use(&path) {
        return Ok(());
    }
    for (names, rights) in [
        (&CHANGED[..], Access::READ_OK | Access::WRITE_OK),
        (&READ[..], Access::READ_OK),
    ] {
        for name in names {
            place.must_be_file(&path.join(name), rights)?;
        }
    }
    for (names, rights) in [
        (&CHANGED_FOLDERS[..], Access::READ_OK | Access::WRITE_OK),
        (&FOLDERS[..], Access::READ_OK),
    ] {
        for name in names.iter().map(|name| path.join(name)) {
            // The peer replaces its own link into memory, which leads nowhere after a power cut.
            if is_there(&name.as_path()) && released_link(&name).is_none() {
                place.must_hold_files(&name, rights)?;
            }
        }
    }
    Ok(())
}

/// Tries to lock a file without a name in `folder`. Other checks explain why such a file cannot be created.
fn must_have_locks(folder: &Path) -> Result<()> {
    match tempfile::tempfile_in(folder).map(|file| file.try_lock()) {
        Ok(Err(TryLockError::Error(error))) => Err(lacks_locks(folder, &error)),
        _ => Ok(()),
    }
}

/// Explains an error of a lock that no other process holds. Only a lock keeps two processes from writing one directory.
pub fn lacks_locks(folder: &Path, error: &std::io::Error) -> anyhow::Error {
    usage(format!(
        "the file system of {} cannot lock files ({error}), so two processes could damage a peer's directory there. Choose a --dir on another disk; or start the lock service of NFS, or mount Lustre with the option flock",
        folder.display()
    ))
}

/// The directory that a peer is to use.
struct Place<'a> {
    dir: &'a Path,
}

impl Place<'_> {
    /// Checks a folder and everything in it.
    fn must_hold_files(&self, folder: &Path, rights: Access) -> Result<()> {
        self.must_be_folder(folder)?;
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            match entry.path() {
                path if path.is_dir() => self.must_hold_files(&path, rights)?,
                path => self.must_be_file(&path, rights)?,
            }
        }
        Ok(())
    }

    fn must_be_folder(&self, path: &Path) -> Result<()> {
        if !self.kind_of(path)?.is_dir() {
            return Err(usage(format!(
                "{} is a file, but this peer needs a folder there; choose another --dir, or move the file away",
                path.display()
            )));
        }
        self.must_have(path, Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK)
    }

    /// Checks the access to a file. A missing file passes.
    fn must_be_file(&self, path: &Path, rights: Access) -> Result<()> {
        if path.symlink_metadata().is_err() {
            return Ok(());
        }
        if self.kind_of(path)?.is_dir() {
            return Err(usage(format!(
                "{} is a folder, but this peer needs a file there; choose another --dir, or move the folder away",
                path.display()
            )));
        }
        self.must_have(path, rights)
    }

    /// Returns whether a path is a file or a folder. Follows symbolic links.
    fn kind_of(&self, path: &Path) -> Result<fs::FileType> {
        path.metadata().map(|found| found.file_type()).map_err(|error| {
            let target = path.read_link().unwrap_or_default();
            usage(format!(
                "{} is a link to {}, which cannot be opened ({error}); mount or create what it names, or choose another --dir",
                path.display(),
                target.display()
            ))
        })
    }

    fn must_have(&self, path: &Path, rights: Access) -> Result<()> {
        access(path, rights).map_err(|error| self.refused(path, error))
    }

    fn refused(&self, path: &Path, error: Errno) -> anyhow::Error {
        let (me, dir, shown) = (geteuid().as_raw(), quoted(self.dir), path.display());
        if error == Errno::ROFS {
            return usage(format!(
                "{shown} cannot be written: its file system is read-only; mount it for writing, or choose another --dir"
            ));
        }
        let owner = path.metadata().map_or(me, |found| found.uid());
        let remedy = match (path.starts_with(self.dir), owner == me) {
            (false, _) => format!("create the folder for that user with: sudo install -d -o {me} {dir}"),
            (true, true) => format!("allow it with: chmod -R u+rwX {dir}"),
            (true, false) => format!("give the files to that user with: sudo chown -R {me} {dir}"),
        };
        usage(format!(
            "{shown} belongs to user {}, and this peer, which runs as user {}, may not use it ({error}); {remedy}; or choose another --dir",
            name_of(owner),
            name_of(me)
        ))
    }
}

/// Returns a user's name, or the number if there is no name.
fn name_of(user: u32) -> String {
    let number = user.to_string();
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    // Each line starts with NAME:PASSWORD:NUMBER.
    let mut names = users.lines().filter_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next()?;
        (fields.nth(1)? == number).then(|| name.to_owned())
    });
    names.next().unwrap_or(number)
}

/// What it means that a folder [is lost with its container](is_lost_with_container), and what to do.
pub const CONTAINER_LAYER: &str = "in this container's own layer: when the container is removed, a peer's key, points and records are lost. To keep them, choose a --dir on a volume, such as one from `docker run -v` or your host's persistent disk";

/// Checks that a default directory for a new peer does not [vanish with its container](is_lost_with_container).
///
/// # Errors
/// Exit code 2.
pub fn must_outlast_container(dir: &PeerDir) -> Result<()> {
    if !is_lost_with_container(dir.path()) {
        return Ok(());
    }
    Err(usage(format!(
        "the default folder {} is {CONTAINER_LAYER}. To accept that loss, name a folder of the container with --dir",
        dir.path().display()
    )))
}

/// Warns if a restart of the machine, or the end of a container, empties the directory.
pub fn warn_if_temporary(dir: &PeerDir) {
    if let Some(place) = temporary_place(dir.path()) {
        tracing::warn!(
            "{} is {place}: when this machine restarts, this peer's key, points and records may be lost; to keep them, choose a --dir elsewhere",
            dir.path().display()
        );
    } else if is_lost_with_container(dir.path()) {
        tracing::warn!("{} is {CONTAINER_LAYER}", dir.path().display());
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn refused(dir: &Path) -> String {
        let error = must_be_usable(&PeerDir::new(dir)).unwrap_err();
        assert_eq!(observer::output::exit_code(&error), 2);
        error.to_string()
    }

    #[test]
    fn a_directory_may_be_missing_or_hold_a_peer() {
        let home = tempfile::tempdir().unwrap();
        for missing in ["peer", "peer/", "a/b/../c"] {
            assert!(
                must_be_usable(&PeerDir::new(home.path().join(missing))).is_ok(),
                "{missing}"
            );
        }
        fs::create_dir_all(home.path().join("blobs/data")).unwrap();
        fs::write(home.path().join("records.redb"), "").unwrap();
        assert!(must_be_usable(&PeerDir::new(home.path())).is_ok());
    }

    #[test]
    fn something_else_in_its_place_is_named() {
        let home = tempfile::tempdir().unwrap();
        let at = |name: &str| home.path().join(name);
        fs::write(at("file"), "").unwrap();
        symlink("/not/mounted", at("link")).unwrap();
        for (dir, words) in [
            ("file", "file is a file"),
            ("file/peer", "file is a file"),
            ("link", "link is a link to /not/mounted"),
            ("link/", "link is a link to /not/mounted"),
            ("link/peer", "link is a link to /not/mounted"),
        ] {
            assert!(refused(&at(dir)).contains(words), "{dir}: {}", refused(&at(dir)));
        }
        fs::create_dir_all(at("peer/events.jsonl")).unwrap();
        assert!(refused(&at("peer")).contains("events.jsonl is a folder"));
        fs::remove_dir(at("peer/events.jsonl")).unwrap();
        symlink("/not/mounted/blobs", at("peer/blobs")).unwrap();
        assert!(refused(&at("peer")).contains("blobs is a link to /not/mounted/blobs"));
    }

    #[test]
    fn owners_go_by_name() {
        assert_eq!([name_of(0), name_of(4_000_000_000)], ["root", "4000000000"]);
    }
}
