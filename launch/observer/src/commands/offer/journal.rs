//! Remembers an account's offers on disk, so that a repeated command continues an offer instead of making another.

use std::fs::{self, File, TryLockError};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use coordinatorless::evm::Address;
use serde::{Deserialize, Serialize};

use crate::ethereum::Chain;
use crate::folders::data_home;
use crate::output::complain;
use crate::peer_dir::{PeerDir, write_whole};

/// An offer for which a transaction was signed.
#[derive(Clone, Serialize, Deserialize)]
pub struct Entry {
    /// The hash of the command's arguments.
    name: String,
    /// The nonce of all its transactions.
    pub nonce: u128,
    /// The number of contracts that `Offers` had created before the first transaction.
    pub earlier: usize,
    pub transactions: Vec<String>,
    /// The offer's contract, once the user has been told of it.
    pub contract: Option<Address>,
}

/// The offers of one account on one chain.
pub struct Journal {
    path: PathBuf,
    entries: Vec<Entry>,
    /// The name of this command's offer, its position in `entries`, and its contract.
    name: String,
    own: Option<usize>,
    made: Option<Address>,
    _lock: File,
}

impl Journal {
    /// Opens the journal in the peer's directory, or in the user's own folder if that directory is read-only.
    ///
    /// # Errors
    /// Another command has the journal open, or it cannot be read.
    pub fn open(dir: &PeerDir, chain: Chain, account: Address, name: String) -> Result<Self> {
        let lock_in = |home: &Path| -> std::io::Result<(PathBuf, File)> {
            fs::create_dir_all(home.join("offers"))?;
            let path = home.join(format!("offers/{}-{account}.json", chain.0));
            File::create(path.with_extension("lock")).map(|lock| (path, lock))
        };
        let opened = match lock_in(dir.path()) {
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
                ) =>
            {
                lock_in(&data_home()?)
            }
            opened => opened,
        };
        let (path, lock) = opened.context("cannot write the notes that keep an offer from being made twice")?;
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => {
                bail!("another `murmur offer` of {account} is running; wait until it ends")
            }
            locked => locked.with_context(|| {
                let notes = path.display();
                format!("the file system of {notes} cannot lock files, so an offer could be made twice; use a folder on another disk")
            })?,
        }
        let entries = match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
        };
        let entries = entries.with_context(|| {
            format!(
                "cannot read {}; look up the account's last offer on the chain, then delete the file",
                path.display()
            )
        })?;
        Ok(Self {
            path,
            entries,
            name,
            own: None,
            made: None,
            _lock: lock,
        })
    }

    /// Decides whether this command continues an earlier offer, and tells the user. It continues one that was never
    /// reported. With `once`, it also continues a reported one, which the chain may have lost.
    pub fn choose(&mut self, once: bool) {
        let last = self.entries.iter().rposition(|entry| entry.name == self.name);
        match last.map(|last| self.entries[last].contract) {
            Some(Some(_)) if once => self.own = last,
            Some(Some(contract)) => complain(&format!(
                "this account has made the same offer before, in {contract}; this is a further one (--once prevents that)"
            )),
            Some(None) => {
                complain("continuing the same offer, which did not finish");
                self.own = last;
            }
            None => {}
        }
        for entry in self
            .entries
            .iter()
            .filter(|entry| entry.name != self.name && entry.contract.is_none())
        {
            complain(&format!(
                "another offer of this account did not finish, and may have been made (transaction {}); its command finishes it",
                entry.transactions.join(" or ")
            ));
        }
    }

    /// This command's offer, if a transaction was signed for it.
    pub fn entry(&self) -> Option<Entry> {
        self.own.map(|own| self.entries[own].clone())
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn set_made(&mut self, contract: Address) {
        self.made = Some(contract);
    }

    /// Whether a contract belongs to another offer that was reported.
    pub fn knows(&self, contract: Address) -> bool {
        let mut entries = self.entries.iter().enumerate();
        entries.any(|(at, entry)| Some(at) != self.own && entry.contract == Some(contract))
    }

    /// Stores a transaction of this command's offer. It is on the disk when this function returns.
    pub fn add(&mut self, nonce: u128, earlier: usize, transaction: &str) -> Result<()> {
        let own = *self.own.get_or_insert(self.entries.len());
        if own == self.entries.len() {
            self.entries.push(Entry {
                name: self.name.clone(),
                nonce,
                earlier,
                transactions: Vec::new(),
                contract: None,
            });
        }
        self.entries[own].contract = None;
        let transactions = &mut self.entries[own].transactions;
        if !transactions.iter().any(|known| known == transaction) {
            transactions.push(transaction.to_owned());
        }
        self.write()
    }

    /// Forgets this command's transactions, none of which can run any more.
    pub fn forget(&mut self) -> Result<()> {
        if let Some(own) = self.own.take() {
            self.entries.remove(own);
        }
        self.write()
    }

    /// Notes that the user has been told of the offer's contract.
    pub fn close(mut self) -> Result<()> {
        std::io::stdout().flush()?;
        if let Some(own) = self.own {
            self.entries[own].contract = self.made;
        }
        self.write()
    }

    fn write(&self) -> Result<()> {
        write_whole(&self.path, &serde_json::to_vec_pretty(&self.entries)?)?;
        // The file's name must survive a power cut too, and so must that of its folder.
        for folder in self.path.ancestors().skip(1).take(2) {
            File::open(folder)?.sync_all()?;
        }
        Ok(())
    }
}
