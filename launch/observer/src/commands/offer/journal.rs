//! Remembers an account's offers on disk, so that a repeated command continues an offer instead of making another.

use std::io::Write;
use std::path::Path;

use anyhow::Result;
use coordinatorless::evm::Address;
use serde::{Deserialize, Serialize};

use crate::ethereum::{AccountFile, Chain};
use crate::output::{complain, usage};
use crate::peer_dir::PeerDir;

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
    /// The offer's price. That of a budget changes as the run goes on, so a repeated command must take it from here.
    #[serde(default)]
    pub price: Option<u128>,
    /// The offer's contract, once the user has been told of it.
    pub contract: Option<Address>,
}

/// The offers of one account on one chain.
pub struct Journal {
    file: AccountFile,
    entries: Vec<Entry>,
    /// The name of this command's offer, its position in `entries`, and its contract.
    name: String,
    own: Option<usize>,
    made: Option<Address>,
}

impl Journal {
    /// # Errors
    /// Another command keeps the journal open, or it cannot be read.
    pub fn open(dir: &PeerDir, chain: Chain, account: Address, name: String) -> Result<Self> {
        let file = AccountFile::open(dir, "offers", chain, account)?;
        Ok(Self {
            entries: file.read()?,
            file,
            name,
            own: None,
            made: None,
        })
    }

    /// Decides whether this command continues an earlier offer with the same arguments. It continues one that was never
    /// reported. Unless the user wants to offer `again`, it also continues a reported one, which the chain may have lost.
    ///
    /// # Errors
    /// The command would begin a new offer, but the account's last one may have been made unnoticed (exit code 2).
    pub fn choose(&mut self, again: bool) -> Result<()> {
        let same = self.entries.iter().rposition(|entry| entry.name == self.name);
        self.own = same.filter(|same| !again || self.entries[*same].contract.is_none());
        let is_unfinished = |entry: &&Entry| entry.contract.is_none();
        match (self.entry(), self.entries.last().filter(is_unfinished)) {
            (Some(own), _) if own.contract.is_none() => complain("continuing the same offer, which did not finish"),
            (None, Some(other)) if !again => {
                return Err(usage(format!(
                    "the last offer of this account had other options and did not finish, so its money may be in a contract already (transaction {}). Repeat its command to finish it, or add --again to make this offer as well",
                    other.transactions.join(" or ")
                )));
            }
            _ => {}
        }
        Ok(())
    }

    /// This command's offer, if a transaction was signed for it.
    pub fn entry(&self) -> Option<Entry> {
        self.own.map(|own| self.entries[own].clone())
    }

    pub fn path(&self) -> &Path {
        self.file.path()
    }

    pub fn set_made(&mut self, contract: Address) {
        self.made = Some(contract);
    }

    /// The contract of this command's offer, once it exists.
    pub fn made(&self) -> Option<Address> {
        self.made
    }

    /// Whether a contract belongs to another offer that was reported.
    pub fn knows(&self, contract: Address) -> bool {
        let mut entries = self.entries.iter().enumerate();
        entries.any(|(at, entry)| Some(at) != self.own && entry.contract == Some(contract))
    }

    /// Stores a transaction of this command's offer. It is on the disk when this function returns.
    pub fn add(&mut self, nonce: u128, earlier: usize, price: u128, transaction: &str) -> Result<()> {
        let own = *self.own.get_or_insert(self.entries.len());
        if own == self.entries.len() {
            self.entries.push(Entry {
                name: self.name.clone(),
                nonce,
                earlier,
                transactions: Vec::new(),
                price: Some(price),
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
        self.file.write(&self.entries)
    }
}
