//! Checks many decided records at once. Nearly all of the time goes into signatures, so all cores check them.

use std::borrow::Borrow;

use super::branches::verify_next;
use crate::chain::state::ChainState;
use crate::config::RunConfig;
use crate::notice::Notice;
use crate::types::*;
use crate::wire::{Scheme, are_valid, postpone_signatures};

/// Number of records to check at once. Each of them needs memory for a state of the ledger.
pub const RECORDS_AT_ONCE: usize = 64;

/// A decided record that breaks a rule.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InvalidRecord {
    /// The place of the record among those that were checked, from 0 on.
    pub index: usize,
    pub reason: String,
}

/// Checks consecutive records after `state` completely, as [`verify_next`] does for each. Returns the state after each
/// record, and its notices. The caller should pass at most [`RECORDS_AT_ONCE`].
///
/// # Errors
/// The first record that breaks a rule.
pub fn verify_many(
    state: &ChainState,
    config: &RunConfig,
    records: &[impl Borrow<CertifiedRecord>],
    scheme: Scheme,
) -> Result<Vec<(ChainState, Vec<Notice>)>, InvalidRecord> {
    let in_turn = || {
        let mut states: Vec<(ChainState, Vec<Notice>)> = Vec::with_capacity(records.len());
        for (index, decided) in records.iter().enumerate() {
            let before = states.last().map_or(state, |(state, _)| state);
            let next = verify_next(before, config, decided.borrow(), scheme);
            states.push(next.map_err(|reason| InvalidRecord { index, reason })?);
        }
        Ok(states)
    };
    let (states, signatures) = postpone_signatures(in_turn);
    match states {
        Ok(states) if are_valid(&signatures) => Ok(states),
        // One of the records is invalid. Checks them again, one after another, to find the first and the reason.
        _ => in_turn(),
    }
}
