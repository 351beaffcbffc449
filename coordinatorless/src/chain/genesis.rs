//! The state before round 1.

use super::authority::Authority;
use super::history::migration;
use super::membership::batches::Batches;
use super::membership::members::Members;
use super::money::ledger::Ledger;
use super::money::statements::Statements;
use super::position::Position;
use super::state::ChainState;
use crate::config::{PROTOCOL, RunConfig};
use crate::types::RunId;

impl ChainState {
    /// The state before round 1 of a new run with these settings.
    pub fn genesis(config: &RunConfig) -> Self {
        Self::genesis_of(config.id(), config)
    }

    /// The state before round 1 of the run with this id.
    pub fn genesis_of(run: RunId, config: &RunConfig) -> Self {
        if config.protocol < PROTOCOL {
            return migration::genesis(run, config);
        }
        let (authority, mut ledger) = (Authority::genesis(config), Ledger::default());
        for founder in &config.genesis {
            ledger.set_addresses(founder.id, &founder.payout_address, founder.signer);
        }
        let mut state = Self {
            agreed: Position::genesis(run),
            charter: Default::default(),
            batches: Batches::genesis(config.inherited_tokens()),
            members: Members::genesis(config, authority.validators().is_some()),
            guests: Default::default(),
            strangers: Default::default(),
            votes: Default::default(),
            authority,
            audits: Default::default(),
            sums: Default::default(),
            speed_tests: Default::default(),
            statements: Default::default(),
            ledger,
            fork: None,
            released: None,
        };
        state.update_voters(config);
        state.statements = Statements::genesis(state.deciders(config).signers());
        state
    }
}
