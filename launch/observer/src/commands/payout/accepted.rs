//! Reads the signed statements of a run from its records. A *statement* says how many final points each member has, so
//! that contracts can pay the members. The voters sign one every hour or two.

use anyhow::Result;
use coordinatorless::chain::ChainState;
use coordinatorless::chain::ledger::{Account, Ledger};
use coordinatorless::chain::notes::Note;
use coordinatorless::chain::statements::{FinalPoints, Signer, Statement, final_points, voters_hash};
use coordinatorless::evm::{EvmSignature, Word, number};
use coordinatorless::notice::Notice;
use coordinatorless::store::Store;
use coordinatorless::types::{Record, Round};

use crate::commands::ledger::{first_state, genesis, open_records, replay, state_after, too_early};
use crate::ethereum::number_of;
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
    /// Replays all records of a peer's directory, and checks them. Reads the notes of those that the peer lacks.
    ///
    /// # Errors
    /// A record is wrong, or there are none; or the peer has not fetched its notes yet (exit code 2).
    pub fn read(dir: &PeerDir) -> Result<Self> {
        match Self::read_known(dir)? {
            (all, None) => Ok(all),
            (_, Some(lack)) => Err(usage(lack)),
        }
    }

    /// Does the same as [`Self::read`]. If earlier statements are missing, returns the later ones, and a message.
    pub(crate) fn read_known(dir: &PeerDir) -> Result<(Self, Option<String>)> {
        let (agreed, records) = (dir.agreed_config()?, open_records(dir.path())?);
        let (store, config) = (&records.store, &agreed.settings);
        let (first, unnoted) = (first_state(dir, &agreed, store)?, store.unnoted()?);
        let mut all = Self {
            earlier: Vec::new(),
            present_since: Round(0),
            present: Accepted::begin(&genesis(dir, &agreed, store)?),
        };
        let mut open = None;
        store.notes(unnoted, first.agreed.round, |note| {
            all.add(&mut open, note);
            true
        })?;
        let add = |_: &ChainState, record: &Record, after: &ChainState, _: &[Notice]| {
            if let Some(note) = Note::of(config, record, after) {
                all.add(&mut open, note);
            }
        };
        let last = replay(config, store, first, Round(u64::MAX), add)?;
        let points = |account: &Account| account.vested + account.provisional_points();
        all.present.all_points = last.ledger.accounts.iter().map(points).sum();
        all.present.last_round = last.agreed.round;
        Ok((all, (unnoted > Round(0)).then(|| lacks_notes(dir, unnoted))))
    }

    /// Adds what a record says about statements. `open` is the statement that waits for signatures.
    fn add(&mut self, open: &mut Option<Signed>, note: Note) {
        self.present.last_round = note.round;
        if let Some(open) = open {
            for (member, signature) in note.signatures {
                if let Some(voter) = open.voters.iter().position(|voter| voter.member == member) {
                    open.signatures[voter] = Some(signature);
                }
            }
        }
        if note.accepts {
            self.present.statements.extend(open.take());
        }
        // The members have named new voters, because the old ones did not sign.
        if let Some((voters, leaves)) = note.series {
            let next = Accepted::named(note.round, voters, &leaves.to_ledger());
            self.earlier.push(std::mem::replace(&mut self.present, next));
            self.present_since = note.round;
        }
        if let Some((statement, voters, _)) = note.opened {
            *open = Some(Signed {
                statement,
                signatures: vec![None; voters.len()],
                voters,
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
            [series.first_words(), series.start_words()].contains(last)
                || stated.any(|words| words == *last)
                || self.before(series).any(|signed| series.words_after(signed) == *last)
        })
    }

    /// Returns the statements of all series before this one, oldest first.
    fn before(&self, series: &Accepted) -> impl Iterator<Item = &Signed> {
        let earlier = self.each().take_while(move |other| !std::ptr::eq(*other, series));
        earlier.flat_map(|other| &other.statements)
    }

    /// Returns the first state of a contract that pays for the points after a `round` of an earlier series, and the last statement
    /// up to that round. The present signers sign its next statement.
    pub(crate) fn continuation(&self, round: Round) -> Option<([Word; 5], &Signed)> {
        let earlier = self
            .before(&self.present)
            .filter(|signed| signed.statement.round <= round);
        let last = earlier.last().filter(|_| round < self.present_since)?;
        Some((self.present.words_after(last), last))
    }

    /// Returns the round of the newest statement that a contract with this last statement has, or can still take; 0 if there is none.
    pub(crate) fn reach_of(&self, last: &[Word; 5], is_covered: impl Fn(&Signed) -> bool) -> u128 {
        let mut reached = *last;
        for signed in self.statements() {
            let words = signed.statement.words();
            if words[0] > reached[0] && voters_hash(&signed.voters) == reached[4] && is_covered(signed) {
                reached = words;
            }
        }
        number_of(&reached[0]).unwrap_or(u128::MAX)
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
        Self::named(
            state.agreed.round,
            state.agreed.statements.voters.clone(),
            &state.ledger,
        )
    }

    fn named(round: Round, voters: Vec<Signer>, ledger: &Ledger) -> Self {
        Self {
            first_voters: voters,
            first_points: final_points(ledger),
            statements: Vec::new(),
            last_round: round,
            all_points: 0,
        }
    }

    /// Returns [`Self::first_words`] for a contract that does not pay for `first_points`. It must know their sum.
    pub fn start_words(&self) -> [Word; 5] {
        let mut words = self.first_words();
        words[2] = number(self.first_points.iter().map(|one| one.points).sum());
        words
    }

    /// Returns the state of a contract of this series that pays for the points after a statement of an earlier series.
    fn words_after(&self, earlier: &Signed) -> [Word; 5] {
        let mut words = earlier.statement.words();
        words[4] = voters_hash(&self.first_voters);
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

/// Returns the ledger after the round of a statement. If the directory's records begin later, the ledger has only what
/// the statement says: final points and convictions.
///
/// # Errors
/// The records begin later, and no note has a statement about this round (exit code 2); or they are damaged.
pub fn ledger_at_statement(dir: &PeerDir, round: Round) -> Result<(Round, Ledger)> {
    let store = Store::open_read_only(dir.path()).map_err(usage)?;
    let (base, unnoted) = (store.base()?, store.unnoted()?);
    if round >= base {
        drop(store);
        let state = state_after(dir, Some(round))?;
        return Ok((state.agreed.round, state.ledger_to_state(&dir.run_config()?)));
    }
    let mut opened = None;
    store.notes(round.previous(), round, |note| {
        opened = note.opened;
        false
    })?;
    match opened {
        Some((_, _, leaves)) => Ok((round, leaves.to_ledger())),
        None if round <= unnoted => Err(usage(lacks_notes(dir, unnoted))),
        None => Err(too_early(dir, round, base)),
    }
}

fn lacks_notes(dir: &PeerDir, last: Round) -> String {
    format!(
        "this peer joined from the state after round {last}, and has not fetched the earlier statements yet. It does so while it runs and reaches a third of the voters: `murmur join --dir {}`. The directory of any other member serves as well",
        quoted(dir.path())
    )
}
