//! The entries of the write-ahead log: what this peer has signed since the last decision, in order (restart, R19). The
//! first byte of an entry tells its kind:
//!
//! ```text
//! 0   an entry of the agreement engine, of any branch
//! 1   this peer's regroup statement, written before it is sent
//! 2   the statements with which this peer began a branch, written before it signs anything there
//! 3   a note that an earlier log was lost: this peer does not know what it signed in this round
//! 4   this peer's commit, if the run has validators, or sums by slice and so treats a second one as an offence
//! 5   the roster with which this founder began round 1
//! ```
//! A regroup statement names the members with which a peer would continue on a new branch, after the quorum was lost.
//!
//! A peer that lost its log signs no commit, vote or regroup statement until the next decision. It first notes the loss
//! in its new log. Otherwise, after a second restart in the same round, it would find an empty log that looks complete,
//! and could contradict what it sent before the first restart. A validator follows [its own rules](super::round::lost_log), and
//! keeps the note until it votes as usual.
//!
//! Until the first record of a branch is decided, only this log knows of the branch: the store ends at the fork. A
//! restarted peer continues on the branch that it began last. It still knows its regroup statements for all attempts,
//! and its votes on all branches. Otherwise every decision empties the log, whatever its branch.

use crate::agreement::Agreement;
use crate::chain::roster::Roster;
use crate::types::*;
use crate::wire::Canonical;

/// A regroup statement (which members would continue without a quorum), with its signer and signature.
pub(super) type Statement = (PeerId, Regroup, Signature);

const AGREEMENT: u8 = 0;
const STATEMENT: u8 = 1;
const BEGAN: u8 = 2;
const LOST: u8 = 3;
const COMMIT: u8 = 4;
const ROSTER: u8 = 5;

/// The contents of a log.
#[derive(Default)]
pub(super) struct Log {
    /// The entries of the agreement engine, of all branches.
    pub agreement: Vec<Vec<u8>>,
    /// This peer's regroup statements.
    pub statements: Vec<Statement>,
    /// All survivors' statements with which this peer began its newest branch.
    pub began: Option<Vec<Statement>>,
    /// This peer's commits, of all branches.
    pub commits: Vec<Commit>,
    pub roster: Option<Roster>,
    /// Whether an earlier log of this round was lost.
    pub lost: bool,
    /// Whether no log of this round was lost, and every entry but the last can be read. A crash may leave the last
    /// entry incomplete, but then nothing was sent after it.
    pub whole: bool,
}

/// Encodes an entry of the agreement engine.
pub(super) fn agreement(entry: &[u8]) -> Vec<u8> {
    tagged(AGREEMENT, entry)
}

/// Encodes a regroup statement of this peer.
pub(super) fn statement(statement: Statement) -> Vec<u8> {
    tagged(STATEMENT, &vec![statement].to_canonical())
}

/// Encodes the statements with which this peer begins a branch.
pub(super) fn began(proof: &Vec<Statement>) -> Vec<u8> {
    tagged(BEGAN, &proof.to_canonical())
}

pub(super) fn commit(commit: &Commit) -> Vec<u8> {
    tagged(COMMIT, &commit.to_canonical())
}

pub(super) fn roster(roster: &Roster) -> Vec<u8> {
    tagged(ROSTER, &roster.to_canonical())
}

/// Encodes the note that an earlier log of this round was lost. It is the first entry of the new log.
pub(super) fn lost() -> Vec<u8> {
    vec![LOST]
}

fn tagged(tag: u8, bytes: &[u8]) -> Vec<u8> {
    std::iter::once(tag).chain(bytes.iter().copied()).collect()
}

pub(super) fn read(entries: &[Vec<u8>]) -> Log {
    let mut log = Log {
        whole: true,
        ..Log::default()
    };
    for (index, entry) in entries.iter().enumerate() {
        let read = match entry.split_first() {
            Some((&AGREEMENT, bytes)) if Agreement::reads(bytes) => {
                log.agreement.push(bytes.to_vec());
                true
            }
            Some((&STATEMENT, bytes)) => Vec::from_canonical(bytes).map(|all| log.statements.extend(all)).is_ok(),
            Some((&BEGAN, bytes)) => Vec::from_canonical(bytes).map(|proof| log.began = Some(proof)).is_ok(),
            Some((&COMMIT, bytes)) => Commit::from_canonical(bytes).map(|one| log.commits.push(one)).is_ok(),
            Some((&ROSTER, bytes)) => Roster::from_canonical(bytes).map(|one| log.roster = Some(one)).is_ok(),
            Some((&LOST, [])) => {
                log.lost = true;
                true
            }
            _ => false,
        };
        // An unreadable entry before the last one may describe a message that was sent. This peer does not know what it
        // signed, so it must not sign more.
        log.whole &= read || index + 1 == entries.len();
    }
    log.whole &= !log.lost;
    log
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn one(attempt: u32) -> Statement {
        let slot = Slot {
            run: RunId([1; 32]),
            branch: 0,
            round: Round(3),
            view: 0,
        };
        let body = Regroup {
            slot,
            attempt,
            tip: Hash::of(b"tip"),
            polka: None,
            survivors: vec![PeerId([1; 32])],
        };
        (PeerId([1; 32]), body, Signature([7; 64]))
    }

    #[test]
    fn statements_and_beginnings_are_told_from_each_other_and_come_back_in_order() {
        let entries = [
            statement(one(1)),
            statement(one(2)),
            began(&vec![one(2)]),
            statement(one(3)),
        ];
        let log = read(&entries);
        assert_eq!(log.statements, [one(1), one(2), one(3)]);
        assert_eq!(log.began, Some(vec![one(2)]));
        assert!(log.whole && log.agreement.is_empty());
    }

    #[test]
    fn a_log_that_follows_a_lost_one_is_not_whole() {
        assert!(read(&[]).whole);
        assert!(!read(&[lost()]).whole);
        assert!(!read(&[lost(), statement(one(1))]).whole);
    }

    #[test]
    fn a_torn_last_entry_was_never_sent_but_one_in_the_middle_may_have_been() {
        let mut torn = statement(one(2));
        torn.truncate(torn.len() - 1);
        let log = read(&[statement(one(1)), torn.clone()]);
        assert!(log.whole);
        assert_eq!(log.statements, [one(1)]);
        assert!(!read(&[torn, statement(one(1))]).whole);
        assert!(!read(&[agreement(b"rubbish"), statement(one(1))]).whole);
        assert!(!read(&[vec![9], statement(one(1))]).whole);
    }
}
