//! Reads the signed statements of a run from its records. A *statement* says how many final points each member has, so
//! that contracts can pay the members. The voters sign one every hour or two.

use anyhow::Result;
use coordinatorless::chain::ledger::Account;
use coordinatorless::chain::statements::{FinalPoints, OpenStatement, Signer, Statement, final_points, voters_hash};
use coordinatorless::chain::{ChainState, signatures};
use coordinatorless::config::RunConfig;
use coordinatorless::evm::{EvmSignature, Word, number};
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

impl Signed {
    /// Whether more than two thirds of the weight have signed. Otherwise, a contract accepts the statement only a week
    /// after its last one.
    pub fn is_strong(&self) -> bool {
        let weights = self.voters.iter().map(|voter| u128::from(voter.weight));
        let signed = weights
            .clone()
            .zip(&self.signatures)
            .filter(|(_, signature)| signature.is_some());
        3 * signed.map(|(weight, _)| weight).sum::<u128>() > 2 * weights.sum::<u128>()
    }
}

/// All accepted statements of a run. A new *series* begins when the members give up on voters that did not sign. A
/// contract stays in the series in which it was created, and pays for that one's statements for ever.
pub struct AllSeries {
    earlier: Vec<Accepted>,
    /// The series that still gets new statements.
    pub present: Accepted,
}

/// A series of accepted statements, oldest first.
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

impl AllSeries {
    /// Replays all records of a peer's directory, and checks them.
    ///
    /// # Errors
    /// A record is wrong, or there are none.
    pub fn read(dir: &PeerDir) -> Result<Self> {
        let (agreed, records) = (dir.agreed_config()?, open_records(dir.path())?);
        let (genesis, config) = (genesis(dir, &agreed, &records.store)?, agreed.settings);
        let mut all = Self {
            earlier: Vec::new(),
            present: Accepted::begin(&genesis),
        };
        let mut open = None;
        let add = |_: &ChainState, record: &Record, after: &ChainState, _: &[Notice]| {
            all.add(&config, &mut open, record, after);
        };
        let last = replay(&config, &records.store, genesis, Round(u64::MAX), add)?;
        let points = |account: &Account| account.vested + account.provisional_points();
        all.present.all_points = last.ledger.accounts.iter().map(points).sum();
        Ok(all)
    }

    /// Adds what a record says about statements. `open` is the statement that waits for signatures.
    fn add(&mut self, config: &RunConfig, open: &mut Option<Signed>, record: &Record, after: &ChainState) {
        let (round, agreed) = (record.slot.round, &after.agreed.statements);
        self.present.last_round = round;
        if let Some(open) = open {
            for (member, signature) in signatures::in_record(config, record) {
                if let Some(voter) = open.voters.iter().position(|voter| voter.member == member) {
                    open.signatures[voter] = Some(signature);
                }
            }
        }
        if agreed.accepted == round {
            match agreed.open {
                None => self.present.statements.extend(open.take()),
                Some(_) if agreed.is_handing_over() => self.present.statements.extend(open.take()),
                // The members have named new voters, because the old ones did not sign.
                Some(_) => self
                    .earlier
                    .push(std::mem::replace(&mut self.present, Accepted::begin(after))),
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

    fn each(&self) -> impl DoubleEndedIterator<Item = &Accepted> {
        self.earlier.iter().chain([&self.present])
    }

    /// Returns the statements of all series, oldest first.
    pub fn statements(&self) -> Vec<&Signed> {
        self.each().flat_map(|series| &series.statements).collect()
    }

    /// Returns the series that contains a contract's last statement. `None` if the members have not signed it.
    pub fn series_of(&self, last: &[Word; 5]) -> Option<&Accepted> {
        self.each().rfind(|series| {
            let mut stated = series.statements.iter().map(|signed| signed.statement.words());
            [series.first_words(), series.start_words()].contains(last) || stated.any(|words| words == *last)
        })
    }

    /// Whether a contract with this last statement is true, and can follow the statements that the members sign now.
    pub fn is_followed_from(&self, last: &[Word; 5]) -> bool {
        self.series_of(last).is_some_and(|own| {
            let newest = own
                .statements
                .last()
                .map_or(own.first_words()[4], |signed| signed.statement.voters);
            std::ptr::eq(own, &self.present) || newest == self.present.first_words()[4]
        })
    }
}

impl Accepted {
    /// Returns the present series of [`AllSeries::read`].
    ///
    /// # Errors
    /// A record is wrong, or there are none.
    pub fn read(dir: &PeerDir) -> Result<Self> {
        AllSeries::read(dir).map(|all| all.present)
    }

    fn begin(state: &ChainState) -> Self {
        Self {
            first_voters: state.agreed.statements.voters.clone(),
            first_points: final_points(&state.ledger),
            statements: Vec::new(),
            last_round: state.agreed.round,
            all_points: 0,
        }
    }

    /// Returns [`Self::first_words`] for a contract that does not pay for `first_points`. It must know their sum.
    pub fn start_words(&self) -> [Word; 5] {
        let mut words = self.first_words();
        words[2] = number(self.first_points.iter().map(|one| one.points).sum());
        words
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
