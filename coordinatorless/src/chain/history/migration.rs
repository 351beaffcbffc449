//! Continues a run that a release has stored (R42).
//!
//! The frozen crate `murmur-released` has the rules of protocols 15 to 20. It turns a state of these protocols into an
//! *export*, which has the same members, voters, points and statements in the layout of protocol 21. A [`ChainState`] holds
//! the export together with the stored form, so two kinds of record can follow it:
//!
//! - A record of protocol 21 names the export by its `ledger_root`. It migrates the run, and only its own kind follows it.
//! - Any other record is checked by the frozen rules.
//!
//! Both kinds have the same slot and the same voters, so the votes decide between them as between any two records. Members that
//! have stopped at different rounds therefore catch up as usual, and no stored record is rewritten. A peer makes only records of
//! protocol 21. It votes for a release's record because it may have been locked on one when it stopped.

use std::sync::Arc;

use murmur_released::State;

use super::released::Released;
use crate::chain::money::ledger::Ledger;
use crate::chain::state::ChainState;
use crate::config::RunConfig;
use crate::journal::{Entry, Note};
use crate::types::*;
use crate::wire::{Canonical, Scheme, verify_digest};

impl Released {
    /// Checks a record by the frozen rules, and returns the state after it.
    pub(in crate::chain) fn apply(&self, config: &RunConfig, record: &Record) -> Result<ChainState, String> {
        let settings = config.to_canonical_toml();
        let (state, entry) = self.state.apply(&settings, &record.to_canonical(), is_signed)?;
        let (accounts, note) = serde_json::from_str(&entry).map_err(|error| error.to_string())?;
        let round = record.slot.round;
        export(state, Some(Entry { round, accounts, note }))
    }

    /// Does the same as [`branch_start`](super::branches::branch_start), by the frozen rules. `fork` is this state's export.
    pub(in crate::chain) fn branch_start(
        &self,
        fork: &ChainState,
        config: &RunConfig,
        decided: &CertifiedRecord,
    ) -> Result<(ChainState, u64), String> {
        let settings = config.to_canonical_toml();
        let (state, share) = self.state.branch_start(&settings, &decided.to_canonical(), is_signed)?;
        let start = ChainState {
            fork: (!decided.regroup.is_empty()).then(|| Arc::new(fork.clone())),
            ..export(state, None)?
        };
        Ok((start, share))
    }

    /// Reads the note that a release has kept of a pruned record. This state must be the one before round 1.
    pub(crate) fn read_note(&self, config: &RunConfig, stored: &[u8]) -> Result<Note, String> {
        let note = self.state.read_note(&config.to_canonical_toml(), stored)?;
        serde_json::from_str(&note).map_err(|error| error.to_string())
    }
}

/// Returns the state before round 1 of a run that a release has created.
pub(in crate::chain) fn genesis(run: RunId, config: &RunConfig) -> ChainState {
    let state = State::genesis(&config.to_canonical_toml(), run.0).and_then(|state| export(state, None));
    state.unwrap_or_else(|reason| unreachable!("the frozen crate reads the settings of every release: {reason}"))
}

/// Reads a state that a release has stored.
pub(in crate::chain) fn read(bytes: &[u8]) -> Result<ChainState, String> {
    export(State::from_bytes(bytes)?, None)
}

/// Lets the `start` of a branch take a release's record too, because its members may have been locked on one when they stopped.
pub(super) fn allow_released_start(start: &mut ChainState, config: &RunConfig, proof: &[(PeerId, Regroup, Signature)]) {
    let frozen = start.certified().released.as_ref().and_then(|fork| {
        let (settings, proof) = (config.to_canonical_toml(), proof.to_vec().to_canonical());
        let frozen = fork.state.regrouped(&settings, &proof, is_signed);
        frozen.and_then(|frozen| export(frozen, None)).ok()
    });
    // Later readers check the record's certificate against the voters of the frozen start.
    let frozen = frozen.filter(|frozen| frozen.votes.weights() == start.votes.weights());
    start.released = frozen.and_then(|frozen| frozen.released);
}

impl ChainState {
    /// Drops the stored form if `next` names only the export, because nothing then proves that form.
    pub(crate) fn keep_only_what_is_named_by(&mut self, next: &Record) {
        if next.ledger_root == self.ledger.root() {
            self.released = None;
        }
    }

    /// Whether a release has stored this state, and absent members have kept their say up to it.
    pub fn has_absent_deciders(&self) -> bool {
        self.released
            .as_ref()
            .is_some_and(|old| old.state.has_absent_deciders())
    }
}

fn export(state: State, entry: Option<Entry>) -> Result<ChainState, String> {
    let [exported, ledger] = state.export();
    Ok(ChainState {
        ledger: Ledger::from_canonical(&ledger).map_err(|error| error.to_string())?,
        released: Some(Arc::new(Released { state, entry })),
        ..ChainState::from_canonical(&exported).map_err(|error| error.to_string())?
    })
}

fn is_signed(key: [u8; 32], digest: [u8; 32], signature: [u8; 64]) -> bool {
    verify_digest(Scheme::Ed25519, digest, PeerId(key), Signature(signature)).is_ok()
}
