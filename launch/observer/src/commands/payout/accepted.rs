//! Reads the signed statements of a run from its records. A *statement* says how many final points each member has, so
//! that contracts can pay the members. The voters sign one every hour or two.

use anyhow::Result;
use coordinatorless::chain::ChainState;
use coordinatorless::chain::ledger::Account;
use coordinatorless::chain::statements::{FinalPoints, OpenStatement, Signer, Statement, final_points, voters_hash};
use coordinatorless::evm::{EvmSignature, Word};
use coordinatorless::notice::Notice;
use coordinatorless::types::{Record, Round};

use crate::commands::ledger::{genesis, open_records, replay};
use crate::peer_dir::PeerDir;

/// A statement with the voters and signatures by which a contract checks it.
#[derive(Clone, Debug)]
pub struct Signed {
    pub statement: Statement,
    /// The voters that were asked to sign. The accepted statement before this one has named them.
    pub voters: Vec<Signer>,
    /// The signatures, in the order of `voters`; `None` for a voter that has not signed.
    pub signatures: Vec<Option<EvmSignature>>,
}

/// The accepted statements of a run, oldest first.
pub struct Accepted {
    /// The voters that sign the first of `statements`.
    pub first_voters: Vec<Signer>,
    /// The final points at the time when `first_voters` were named: none at the start of a run. If no statement is
    /// accepted for weeks, the members name new voters. Contracts cannot follow that, so the list of statements then
    /// begins anew.
    pub first_points: Vec<FinalPoints>,
    pub statements: Vec<Signed>,
    /// The last round of the records.
    pub last_round: Round,
    /// All points that members have after `last_round`, final or not.
    pub all_points: u128,
}

impl Accepted {
    /// Replays all records of a peer's directory, and checks them.
    ///
    /// # Errors
    /// A record is wrong, or there are none.
    pub fn read(dir: &PeerDir) -> Result<Self> {
        let (agreed, records) = (dir.agreed_config()?, open_records(dir.path())?);
        let (genesis, config) = (genesis(dir, &agreed, &records.store)?, agreed.settings);
        let mut accepted = Self {
            first_voters: genesis.agreed.statements.voters.clone(),
            first_points: Vec::new(),
            statements: Vec::new(),
            last_round: Round(0),
            all_points: 0,
        };
        let mut open = None;
        let add = |_: &ChainState, record: &Record, after: &ChainState, _: &[Notice]| {
            accepted.add(&mut open, record, after);
        };
        let last = replay(&config, &records.store, genesis, Round(u64::MAX), add)?;
        let points = |account: &Account| account.vested + account.provisional_points();
        accepted.all_points = last.ledger.accounts.iter().map(points).sum();
        Ok(accepted)
    }

    /// Adds what a record says about statements. `open` is the statement that waits for signatures.
    fn add(&mut self, open: &mut Option<Signed>, record: &Record, after: &ChainState) {
        let (round, agreed) = (record.slot.round, &after.agreed.statements);
        self.last_round = round;
        if let Some(open) = open {
            for one in &record.contributions {
                let voter = open.voters.iter().position(|voter| voter.member == one.member);
                if let (Some(voter), Some(signature)) = (voter, one.commit.statement_signature.as_deref()) {
                    open.signatures[voter] = Some(*signature);
                }
            }
        }
        if agreed.accepted == round {
            match agreed.open {
                None => self.statements.extend(open.take()),
                // The members have named new voters, because the old ones did not sign. Earlier statements are of no
                // use now.
                Some(_) => {
                    self.statements.clear();
                    self.first_voters.clone_from(&agreed.voters);
                    self.first_points = final_points(&after.ledger);
                }
            }
        }
        let is_new = |new: &&OpenStatement| new.statement.round == round;
        if let Some(new) = agreed.open.as_ref().filter(is_new) {
            *open = Some(Signed {
                statement: new.statement.clone(),
                voters: agreed.voters.clone(),
                signatures: vec![None; agreed.voters.len()],
            });
        }
    }

    /// Returns the state of a contract that knows no statement yet. It only names the voters that sign the first
    /// statement.
    pub fn first_words(&self) -> [Word; 5] {
        [[0; 32], [0; 32], [0; 32], [0; 32], voters_hash(&self.first_voters)]
    }

    /// Returns the accepted statement about a round, as a contract stores it. Round 0 means that the contract knows no
    /// statement yet.
    pub fn words(&self, round: u128) -> Option<[Word; 5]> {
        if round == 0 {
            return Some(self.first_words());
        }
        let mut statements = self.statements.iter().map(|signed| &signed.statement);
        let found = statements.find(|statement| u128::from(statement.round.0) == round)?;
        Some(found.words())
    }
}
