//! Counts the tokens from which the model of a round has learned. The node's status cannot tell, because its chain may be many
//! rounds ahead of the model.

use std::sync::Arc;

use anyhow::{Context, Result};
use coordinatorless::chain::ChainState;
use coordinatorless::store::Store;
use coordinatorless::types::{Hash, Round};

use crate::peer::context::RunContext;

pub(super) struct ModelTokens {
    store: Arc<Store>,
    /// The hash of the record that was counted last, and the run's tokens after it.
    last: Option<(Hash, u64)>,
}

impl ModelTokens {
    pub fn new(store: Arc<Store>) -> Self {
        Self { store, last: None }
    }

    /// Returns the tokens in the model after `round`.
    ///
    /// # Errors
    /// This peer lacks a record, or the disk fails.
    pub fn after(&mut self, round: Round, context: &RunContext) -> Result<u64> {
        if round == Round(0) {
            return Ok(context.config.inherited_tokens());
        }
        let read = |round| anyhow::Ok(self.store.record(round)?.context("a record is missing")?.record);
        let record = read(round)?;
        let (known, mut tokens) = match self.last {
            Some((hash, tokens)) if hash == record.hash() => (round, tokens),
            Some((hash, tokens)) if hash == record.parent => (round.previous(), tokens),
            _ => match self.store.state_at_or_below(round)? {
                Some((at, bytes)) => (at, ChainState::from_bytes(&bytes)?.batches.tokens()),
                None => (Round(0), context.config.inherited_tokens()),
            },
        };
        for later in known.next().0..=round.0 {
            tokens += read(Round(later))?.work().map(|one| one.commit.tokens).sum::<u64>();
        }
        self.last = Some((record.hash(), tokens));
        let charter = context.charters().of(record.slot.branch);
        Ok(tokens.saturating_sub(charter.discarded_tokens(round.next())))
    }
}
