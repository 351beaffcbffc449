//! The bytes of a state, as peers store and exchange it.
//!
//! ```text
//! state = "murmur21" | length u64 LE | the state without its ledger, of this length | the ledger
//! ```
//! A state of a release begins with the length.

use super::history::migration;
use super::money::ledger::Ledger;
use super::state::ChainState;
use crate::types::{Hash, Record};
use crate::wire::{Canonical, WireError};

const MARK: &[u8] = b"murmur21";

impl ChainState {
    pub fn to_bytes(&self) -> Vec<u8> {
        if let Some(released) = &self.released {
            return released.to_bytes();
        }
        let state = self.to_canonical();
        let length = (state.len() as u64).to_le_bytes();
        [MARK, &length, &state, &self.ledger.to_canonical()].concat()
    }

    /// Reads what [`ChainState::to_bytes`] or a release wrote.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, WireError> {
        let Some(rest) = bytes.strip_prefix(MARK) else {
            return migration::read(bytes).map_err(|_| WireError::Invalid);
        };
        let (length, rest) = rest.split_first_chunk::<8>().ok_or(WireError::Invalid)?;
        let length = usize::try_from(u64::from_le_bytes(*length)).map_err(|_| WireError::Invalid)?;
        let (state, ledger) = rest.split_at_checked(length).ok_or(WireError::Invalid)?;
        let state = Self {
            ledger: Ledger::from_canonical(ledger)?,
            ..Self::from_canonical(state)?
        };
        state.charter.is_readable().then_some(state).ok_or(WireError::Invalid)
    }

    /// The hashes of the two parts of this state as it is stored: the state without its ledger, and the ledger.
    pub fn stored_roots(&self) -> [Hash; 2] {
        match &self.released {
            Some(released) => released.roots(),
            None => [self.state_root(), self.ledger.root()],
        }
    }

    /// Whether a record names this state as the one before it.
    pub(crate) fn is_named_by(&self, record: &Record) -> bool {
        let named = [record.state_root, record.ledger_root];
        named == [self.state_root(), self.ledger.root()] || named == self.stored_roots()
    }
}
