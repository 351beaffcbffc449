//! Files in which a command leaves notes about an account's transactions for the next command.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use coordinatorless::evm::Address;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::money::Chain;
use super::node::poll;
use crate::folders::data_home;
use crate::output::complain;
use crate::peer_dir::{PeerDir, write_whole};

/// How long to wait for another command that has the file open.
const LONGEST_WAIT: Duration = Duration::from_secs(300);

/// A list in JSON about one account on one chain. Only one command has it open at a time.
pub struct AccountFile {
    path: PathBuf,
    _lock: File,
}

impl AccountFile {
    /// Opens the file in a `folder` of the peer's directory, or of the user's own if that directory is read-only.
    ///
    /// # Errors
    /// Another command keeps the file open, or it cannot be written.
    pub fn open(dir: &PeerDir, folder: &str, chain: Chain, account: Address) -> Result<Self> {
        let open_in = |home: &Path| -> std::io::Result<(PathBuf, File)> {
            let folder = home.join(folder);
            DirBuilder::new().recursive(true).mode(0o700).create(&folder)?;
            let path = folder.join(format!("{}-{account}.json", chain.0));
            File::create(path.with_extension("lock")).map(|lock| (path, lock))
        };
        let is_read_only = |kind| matches!(kind, ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem);
        let opened = match open_in(dir.path()) {
            Err(error) if is_read_only(error.kind()) => open_in(&data_home()?),
            opened => opened,
        };
        let (path, lock) = opened.context("cannot write the notes that keep a payment from being made twice")?;
        let try_lock = || {
            match lock.try_lock() {
            Err(TryLockError::WouldBlock) => Ok(None),
            locked => locked.map(Some).with_context(|| {
                let notes = path.display();
                format!("the file system of {notes} cannot lock files, so a payment could be made twice; use a folder on another disk")
            }),
        }
        };
        if try_lock()?.is_none() {
            let busy = format!("another command is sending from the account {account}");
            complain(&format!("{busy}; waiting for up to {} seconds", LONGEST_WAIT.as_secs()));
            poll(LONGEST_WAIT, try_lock)?.with_context(|| format!("{busy}; wait until it ends"))?;
        }
        Ok(Self { path, _lock: lock })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// # Errors
    /// The file exists, but cannot be read.
    pub fn read<T: DeserializeOwned>(&self) -> Result<Vec<T>> {
        let entries = match fs::read(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
        };
        entries.with_context(|| {
            format!(
                "cannot read {}; look up the account's last transactions on the chain, then delete the file",
                self.path.display()
            )
        })
    }

    /// Replaces the list. It is on the disk when this function returns.
    ///
    /// # Errors
    /// The disk fails.
    pub fn write<T: Serialize>(&self, entries: &[T]) -> Result<()> {
        write_whole(&self.path, &serde_json::to_vec_pretty(entries)?)?;
        // The name of its folder must survive a power cut, too.
        if let Some(outer) = self.path.ancestors().nth(2) {
            File::open(outer)?.sync_all()?;
        }
        Ok(())
    }
}
