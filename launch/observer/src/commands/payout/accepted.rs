//! Reads the signed statements of a run from its journal. A *statement* says how many final points each member has, so
//! that contracts can pay the members. The voters sign one every hour or two.

use anyhow::Result;
use coordinatorless::chain::statements::{FinalPoints, Signer, Statement, voters_hash};
use coordinatorless::evm::EvmSignature;
use coordinatorless::journal::{self, Balance, Balances, Leaves, Note};
use coordinatorless::store::Store;
use coordinatorless::types::{PeerId, Round};

use crate::commands::ledger::{balances_after, genesis, journal_of};
use crate::output::{quoted, usage};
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
    /// The round in which the present series has begun.
    present_since: Round,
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
    /// Reads the notes in the journal of a peer's directory.
    ///
    /// # Errors
    /// The directory has no records or damaged ones; or the peer has not fetched its notes yet (exit code 2).
    pub fn read(dir: &PeerDir) -> Result<Self> {
        match Self::read_known(dir)? {
            (all, None) => Ok(all),
            (_, Some(lack)) => Err(usage(lack)),
        }
    }

    /// Does the same as [`Self::read`]. If earlier statements are missing, returns the later ones, and a message.
    pub(crate) fn read_known(dir: &PeerDir) -> Result<(Self, Option<String>)> {
        let (agreed, store) = (dir.agreed_config()?, Store::open_read_only(dir.path())?);
        let (journal, unnoted) = (journal_of(dir, &agreed, &store)?, store.unnoted()?);
        // A run without records has no journal yet.
        let (last, first_voters) = match store.tip()? {
            Some((_, last, _)) => (last, Vec::new()),
            None => (Round(0), genesis(dir, &agreed, &store)?.statements.voters().to_vec()),
        };
        let mut all = Self {
            earlier: Vec::new(),
            present_since: Round(0),
            present: Accepted::named(Round(0), first_voters, Vec::new()),
        };
        let mut open = None;
        for note in journal.notes(unnoted, last)? {
            all.add(&mut open, note);
        }
        all.present.all_points = journal.balances(last)?.accounts.values().map(Balance::points).sum();
        all.present.last_round = last;
        Ok((all, (unnoted > Round(0)).then(|| lacks_notes(dir, unnoted))))
    }

    /// Adds what a record says about statements. `open` is the statement that waits for signatures.
    fn add(&mut self, open: &mut Option<Signed>, note: Note) {
        self.present.last_round = note.round;
        if let Some(voters) = note.first_voters {
            self.present.first_voters = signers(voters);
        }
        if let Some(open) = open {
            for signature in note.signatures {
                if let Some(voter) = open.voters.iter().position(|voter| voter.member == signature.member) {
                    open.signatures[voter] = Some(EvmSignature(signature.bytes));
                }
            }
        }
        if note.accepts {
            self.present.statements.extend(open.take());
        }
        // The members have named new voters, because the old ones did not sign.
        if let Some(series) = note.series {
            let points = series.points.into_iter().map(FinalPoints::from).collect();
            let next = Accepted::named(note.round, signers(series.voters), points);
            self.earlier.push(std::mem::replace(&mut self.present, next));
            self.present_since = note.round;
        }
        if let Some(opened) = note.opened {
            *open = Some(Signed {
                statement: opened.statement.into(),
                signatures: vec![None; opened.voters.len()],
                voters: signers(opened.voters),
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
    pub fn series_of(&self, last: &Statement) -> Option<&Accepted> {
        self.each().rfind(|series| {
            let mut stated = series.statements.iter().map(|signed| &signed.statement);
            [series.first_state(), series.start_state()].contains(last)
                || stated.any(|statement| statement == last)
                || self.before(series).any(|signed| series.state_after(signed) == *last)
        })
    }

    /// Returns the statements of all series before this one, oldest first.
    fn before(&self, series: &Accepted) -> impl Iterator<Item = &Signed> {
        let earlier = self.each().take_while(move |other| !std::ptr::eq(*other, series));
        earlier.flat_map(|other| &other.statements)
    }

    /// Returns the first state of a contract that pays for the points after a `round` of an earlier series, and the last statement
    /// up to that round. The present signers sign its next statement.
    pub(crate) fn continuation(&self, round: Round) -> Option<(Statement, &Signed)> {
        let earlier = self
            .before(&self.present)
            .filter(|signed| signed.statement.round <= round);
        let last = earlier.last().filter(|_| round < self.present_since)?;
        Some((self.present.state_after(last), last))
    }

    /// Returns the round of the newest statement that a contract with this last statement has, or can still take; 0 if there is none.
    pub(crate) fn reach_of(&self, last: &Statement, is_covered: impl Fn(&Signed) -> bool) -> u128 {
        let mut reached = last;
        for signed in self.statements() {
            let is_next = signed.statement.round > reached.round && voters_hash(&signed.voters) == reached.voters;
            if is_next && is_covered(signed) {
                reached = &signed.statement;
            }
        }
        reached.round.0.into()
    }

    /// Whether a contract with this last statement is true, but the members have given up on its signers.
    pub(crate) fn has_left_behind(&self, last: &Statement) -> bool {
        self.series_of(last).is_some() && !self.is_followed_from(last)
    }

    /// Whether a contract with this last statement is true, and can follow the statements that the members sign now.
    pub fn is_followed_from(&self, last: &Statement) -> bool {
        self.series_of(last).is_some_and(|own| {
            let newest = own
                .statements
                .last()
                .map_or(own.first_state().voters, |signed| signed.statement.voters);
            std::ptr::eq(own, &self.present) || newest == self.present.first_state().voters
        })
    }
}

impl Accepted {
    /// Returns the present series of [`AllSeries::read`].
    ///
    /// # Errors
    /// See [`AllSeries::read`].
    pub fn read(dir: &PeerDir) -> Result<Self> {
        AllSeries::read(dir).map(|all| all.present)
    }

    fn named(round: Round, first_voters: Vec<Signer>, first_points: Vec<FinalPoints>) -> Self {
        Self {
            first_voters,
            first_points,
            statements: Vec::new(),
            last_round: round,
            all_points: 0,
        }
    }

    /// Returns [`Self::first_state`] for a contract that does not pay for `first_points`. It must know their sum.
    pub fn start_state(&self) -> Statement {
        Statement {
            points: self.first_points.iter().map(|one| one.points).sum(),
            ..self.first_state()
        }
    }

    /// Returns the state of a contract of this series that pays for the points after a statement of an earlier series.
    fn state_after(&self, earlier: &Signed) -> Statement {
        Statement {
            voters: voters_hash(&self.first_voters),
            ..earlier.statement
        }
    }

    /// Returns the state of a contract that knows no statement yet. It only names the voters that sign the first
    /// statement.
    pub fn first_state(&self) -> Statement {
        Statement {
            round: Round(0),
            root: [0; 32],
            points: 0,
            convicts: [0; 32],
            voters: voters_hash(&self.first_voters),
        }
    }
}

fn signers(noted: Vec<journal::Signer>) -> Vec<Signer> {
    noted.into_iter().map(Signer::from).collect()
}

/// The part of the ledger that a statement describes: the leaves of its two Merkle trees.
#[derive(Debug)]
pub struct StatedLedger {
    pub round: Round,
    pub points: Vec<FinalPoints>,
    /// The members that were proven to cheat, each with the round of its false work.
    pub convicts: Vec<(PeerId, Round)>,
}

impl StatedLedger {
    fn of_leaves(round: Round, leaves: Leaves) -> Self {
        Self {
            round,
            points: leaves.points.into_iter().map(FinalPoints::from).collect(),
            convicts: leaves.convicts.iter().map(|one| (one.member, one.round)).collect(),
        }
    }

    /// Returns what a statement about these balances would say.
    pub(super) fn of_balances(balances: &Balances) -> Self {
        let points = balances.accounts.iter().map(|(id, balance)| FinalPoints {
            member: *id,
            account: balance.address.parse().unwrap_or(balance.signer),
            points: balance.final_points(),
        });
        let convictions = balances.accounts.iter().map(|(id, balance)| (*id, balance.convicted));
        Self {
            round: balances.round,
            points: points.filter(|one| one.points > 0).collect(),
            convicts: convictions.filter(|(_, round)| *round > Round(0)).collect(),
        }
    }

    pub(super) fn points_of(&self, member: PeerId) -> u128 {
        let own = self.points.iter().find(|one| one.member == member);
        own.map_or(0, |one| one.points)
    }
}

/// Returns the ledger that the statement about a round describes. A contract may name a round without a statement. Then
/// this returns the ledger after that round, or after the last record if that is earlier.
///
/// # Errors
/// The records begin later, and no note has a statement about this round (exit code 2); or they are damaged.
pub fn ledger_at_statement(dir: &PeerDir, round: Round) -> Result<StatedLedger> {
    let agreed = dir.agreed_config()?;
    let store = Store::open_read_only(dir.path()).map_err(usage)?;
    let note = journal_of(dir, &agreed, &store)?.notes(round.previous(), round)?.pop();
    let (base, unnoted) = (store.base()?, store.unnoted()?);
    drop(store);
    match note.and_then(|note| note.opened) {
        Some(opened) => Ok(StatedLedger::of_leaves(round, opened.leaves)),
        None if round < base && round <= unnoted => Err(usage(lacks_notes(dir, unnoted))),
        None => Ok(StatedLedger::of_balances(&balances_after(dir, Some(round))?)),
    }
}

fn lacks_notes(dir: &PeerDir, last: Round) -> String {
    format!(
        "this peer joined from the state after round {last}, and has not fetched the earlier statements yet. It does so while it runs and reaches a third of the voters: `murmur join --dir {}`. The directory of any other member serves as well",
        quoted(dir.path())
    )
}
