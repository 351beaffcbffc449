//! Replays what the releases of protocols 15 to 20 have stored, and nothing else.
//!
//! **This crate is frozen.** Users have these bytes on their disks, and members have signed them, so no layout and no rule
//! in it may change. It shares no type with the other crates. Its one entry is [`State`], which takes and gives bytes.
//! The rules that its comments name by number are those of release 0.4.0.

// The layouts and the notices have fields and variants that no replay reads.
#![expect(dead_code)]

mod certificate;
mod chain;
mod config;
mod evm;
mod journal;
mod notice;
mod pass;
mod stored_notes;
mod types;
mod voters;
mod wire;

use crate::chain::{ChainState, branches};
use crate::config::RunConfig;
use crate::types::{CertifiedRecord, Record, RunId};
use crate::wire::Canonical;

/// Says whether an ed25519 key has signed a digest. The caller of this crate may check many signatures at once, or none.
pub type Verifier = fn(key: [u8; 32], digest: [u8; 32], signature: [u8; 64]) -> bool;

/// The agreed state of a run after a record of a released protocol.
///
/// `settings` is always the run's `run.toml`. Each error is a reason in words for users.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State(ChainState);

impl State {
    /// Checks that a release has accepted these settings.
    pub fn check_settings(settings: &str) -> Result<(), String> {
        read(settings)?.validate().map_err(text)
    }

    /// Returns the state before round 1 of the run with this id.
    pub fn genesis(settings: &str, run: [u8; 32]) -> Result<Self, String> {
        Ok(Self(ChainState::genesis_of(RunId(run), &read(settings)?)))
    }

    /// Reads a state as a release has stored it.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, String> {
        ChainState::from_bytes(bytes).map(Self).map_err(text)
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        self.0.to_bytes()
    }

    /// Returns the `state_root` and the `ledger_root` by which the next record of a release names this state.
    pub fn roots(&self) -> [[u8; 32]; 2] {
        [self.0.state_root().0, self.0.ledger.root().0]
    }

    /// Whether the run has electors, who keep their say while they are absent.
    pub fn has_absent_deciders(&self) -> bool {
        self.0.has_electorate()
    }

    /// Returns the state that a certified record is applied to, which differs from this one after a regroup or a roster.
    /// The number is the share of the weight that has begun the branch, in thousandths, and more than 1000 without a regroup.
    pub fn branch_start(&self, settings: &str, decided: &[u8], verifier: Verifier) -> Result<(Self, u64), String> {
        let decided = CertifiedRecord::from_canonical(decided).map_err(text)?;
        let (start, share) = branches::branch_start(&self.0, &read(settings)?, &decided, verifier)?;
        Ok((Self(start), share))
    }

    /// Returns the state from which these statements of a regroup begin a branch.
    pub fn regrouped(&self, settings: &str, proof: &[u8], verifier: Verifier) -> Result<Self, String> {
        let proof = Vec::from_canonical(proof).map_err(text)?;
        let (start, _) = branches::check_proof(&self.0, &read(settings)?, &proof, verifier)?;
        Ok(Self(start))
    }

    /// Checks a record by the rules of its protocol. Returns the state after it, and its entry in the journal as JSON: an
    /// array of the accounts and the note.
    pub fn apply(&self, settings: &str, record: &[u8], verifier: Verifier) -> Result<(Self, String), String> {
        let (config, record) = (read(settings)?, Record::from_canonical(record).map_err(text)?);
        let (next, notices) = self.0.apply(&config, &record, verifier).map_err(text)?;
        let entry = chain::journal::entry(&config, &self.0, &record, &next, &notices);
        let entry = serde_json::to_string(&(entry.accounts, entry.note)).map_err(text)?;
        Ok((Self(next), entry))
    }

    /// Converts the note that a release has kept of a pruned record into the journal's JSON. This state is the genesis.
    pub fn read_note(&self, settings: &str, stored: &[u8]) -> Result<String, String> {
        let stored = stored_notes::StoredNote::from_canonical(stored).map_err(text)?;
        serde_json::to_string(&stored.into_note(&read(settings)?, &self.0)).map_err(text)
    }

    /// Returns the state from which protocol 21 goes on, in its layout: the bytes without the ledger, and those of the ledger.
    pub fn export(&self) -> [Vec<u8>; 2] {
        self.0.export()
    }
}

fn read(settings: &str) -> Result<RunConfig, String> {
    toml::from_str(settings).map_err(text)
}

fn text(error: impl ToString) -> String {
    error.to_string()
}
