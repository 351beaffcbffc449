//! The end of a run (R31), and pauses.
//!
//! A run is *idle* while an amendment pauses it, and once its model has `training.end_tokens` tokens. Nobody gets batches or speed tests then. Records go
//! on: members send empty commits, which show that they are present and carry their signatures of statements. Recent
//! work does not age in an idle run, so the weights stay, and a member that returns gets its weight back.
//!
//! ```text
//! record L               The last one with work. The model is final.
//! L + verdict_rounds     The audits are over. Disputes take up to as long again. Then the points of proven members vest,
//!                        and the last statement opens. It replaces one that nobody could sign yet, and waits behind any other.
//! the next round         The voters sign it. No record follows the one that accepts it.
//! ```
//!
//! The voters sign so soon only if the run has never regrouped, and the last record shows that all of them and all signers are
//! present. No honest one works on another branch then. Otherwise they sign `finality_rounds` later, as for any statement.
//!
//! **Absent signers** get [`waiting_rounds`] for a statement, about an hour. Then more than half of the
//! weight is enough. Without that, the present voters sign instead, which no contract can follow. A contested branch
//! waits as long for the majority, and then ends without a last statement.
//!
//! The state notes only the round in which points vest, if that is early. `L` is the last round with work or an amendment, and an ended run has no voters
//! for a next statement.
//!
//! **Limits.**
//! - The wait for absent signers is a tenth of a shorter run's rounds, and at least four. If only half of the weight
//!   has signed then, contracts pay a week later.
//! - Idle rounds are short, so branches become final in minutes. Liars that serve both sides of a partition can then
//!   give a run among friends two ends. Contracts take the one with two thirds of the signers' weight at once.
//! - A minority cannot end a run whose training was complete at the fork. It waits as long, and exits with code 1.
//!   If the majority may only rest, it waits for them.

use super::{OpenStatement, Statements};
use crate::chain::deciders::Deciders;
use crate::chain::membership::members::Member;
use crate::chain::view::RunView;
use crate::types::*;

/// Seconds for which an ending run waits for absent members.
const WAIT_SECS: u64 = 3600;
/// A short run waits at most for this fraction of its rounds.
const WAIT_SHARE: u64 = 10;
/// The least number of rounds in a wait. A member that returns needs one to join again, and one to sign.
const MIN_WAIT_ROUNDS: u64 = 4;

/// The purpose of a run's next round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Training,
    /// An amendment has paused the run. Rounds go on, so that members can vote.
    Paused,
    /// The last work can still be audited, or a dispute is open.
    Auditing,
    /// Rounds pass until points vest, or until a statement is old enough to be signed.
    Closing,
    /// The run waits for signatures or, on a contested branch, for the majority.
    Waiting,
    /// No round follows.
    Ended,
}

/// The number of rounds for which an ending run waits for absent members.
pub fn waiting_rounds(run: RunView<'_>) -> u64 {
    let rounds = WAIT_SECS.div_ceil(run.config.rewards.nominal_round_secs);
    rounds
        .min(run.last_training_round().0 / WAIT_SHARE)
        .max(MIN_WAIT_ROUNDS)
}

impl Statements {
    /// Whether no record follows.
    pub(in crate::chain) fn has_ended(&self, run: RunView<'_>) -> bool {
        self.voters.is_empty() && run.is_trained()
    }

    pub(in crate::chain) fn phase(&self, deciders: Deciders<'_>, has_open_audits: bool) -> Phase {
        let run = deciders.run;
        if !run.is_idle() {
            Phase::Training
        } else if !run.is_trained() {
            Phase::Paused
        } else if self.has_ended(run) {
            Phase::Ended
        } else if has_open_audits {
            Phase::Auditing
        } else if self
            .waits_after(deciders)
            .is_some_and(|after| run.agreed.round >= after)
        {
            Phase::Waiting
        } else {
            Phase::Closing
        }
    }

    /// The round whose record lets the points of proven members vest, if training is over. Every dispute is over by then.
    pub fn settles_in(&self, run: RunView<'_>) -> Option<Round> {
        let rounds = run.config.verification.verdict_rounds.saturating_mul(2);
        let last = run.idle_after().filter(|_| run.is_trained())?;
        let last = last.max(run.charter.last_amended().unwrap_or_default());
        Some(self.settled_early.unwrap_or(Round(last.0.saturating_add(rounds))))
    }

    /// Whether the run's end has let all points vest. They then pay for recent work too, so no hand-over states them.
    pub(super) fn is_settled(&self, run: RunView<'_>) -> bool {
        self.settles_in(run).is_some_and(|round| round <= run.agreed.round)
    }

    /// Whether the next record may still contain an amendment: the last points are not due yet.
    pub fn takes_amendments(&self, run: RunView<'_>) -> bool {
        self.settles_in(run).is_none_or(|round| round > run.next_round())
    }

    /// Lets the last record be the one in which points vest, if the time for audits is over. No audit or dispute may be open.
    pub(in crate::chain) fn settle_early(&mut self, run: RunView<'_>) {
        let now = run.agreed.round;
        let is_near = |due: Round| now < due && due.0 - now.0 <= run.config.verification.verdict_rounds;
        if self.settles_in(run).is_some_and(is_near) {
            self.settled_early = Some(now);
        }
    }

    /// Whether the open statement is the last one, and need not age because no honest signer can be on another branch.
    pub(super) fn signs_at_once(&self, run: RunView<'_>) -> bool {
        let is_last = |(open, settled): (&OpenStatement, Round)| open.statement.round >= settled;
        let has_committed = |one: &Member| one.is_active() && one.missed_rounds == 0 && one.joined <= run.agreed.round;
        let signers = self.voters.iter().map(|signer| &signer.member);
        let mut all = signers.chain(run.votes.weights().iter().map(|(id, _)| id));
        run.agreed.branch == 0
            && self.open().zip(self.settles_in(run)).is_some_and(is_last)
            && all.all(|id| run.members.get(id).is_some_and(has_committed))
    }

    /// The round after which the run waits for absent members: the open statement can be signed, or the contested
    /// branch can become final.
    fn waits_after(&self, deciders: Deciders<'_>) -> Option<Round> {
        let run = deciders.run;
        let since = match deciders.authority.contested() {
            Some(contested) => contested.since,
            None => self.open()?.statement.round,
        };
        let old_enough = Round(since.0.saturating_add(run.config.membership.finality_rounds));
        // Members need time to update after a migration (R42).
        Some(old_enough.max(self.settles_in(run)?).max(run.agreed.last_released))
    }

    /// Whether the wait for absent members is over.
    fn has_waited(&self, deciders: Deciders<'_>) -> bool {
        let waited = |after: Round| deciders.run.agreed.round.0.saturating_sub(after.0) >= waiting_rounds(deciders.run);
        self.waits_after(deciders).is_some_and(waited)
    }

    /// Whether a record with these commits ends the wait of [`Phase::Waiting`].
    pub fn ends_wait(&self, deciders: Deciders<'_>, commits: &[Contribution]) -> bool {
        let commit = |id: &PeerId| commits.iter().find(|one| one.member == *id).map(|one| &one.commit);
        let signs = |id: &PeerId| commit(id).is_some_and(|one| one.statement_signature.is_some());
        match deciders.authority.contested() {
            Some(contested) => contested.has_majority(|id| commit(id).is_some()),
            None => self.open.is_none() || self.would_accept(signs),
        }
    }

    /// Opens the last statement, gives up on absent signers, or ends the run, if that is due. `before` are the statements
    /// before the last record.
    pub(in crate::chain) fn approach_end(&mut self, deciders: Deciders<'_>, before: &Self) {
        let (run, now) = (deciders.run, deciders.run.agreed.round);
        let Some(settled) = self.settles_in(run).filter(|settled| now >= *settled) else {
            return;
        };

        let (is_late, is_contested) = (self.has_waited(deciders), deciders.authority.contested().is_some());
        let is_last = |open: &OpenStatement| open.statement.round >= settled;
        let was_last = before.open().is_some_and(is_last);
        let is_replaceable = self.signable(run).is_none();
        self.open.take_if(|open| is_replaceable && !is_last(open));
        self.accept(now, is_late);
        if (was_last && self.open.is_none()) || (is_contested && is_late) {
            (self.voters, self.open) = (Vec::new(), None);
        } else if self.open.is_some() && is_late {
            (self.voters, self.accepted) = (deciders.signers(), now);
            self.open_statement(now, run.ledger, deciders.signers(), false);
        } else if self.open.is_none() && self.accepted < now && !is_contested {
            // A statement that opens in the round of an acceptance would look like one of new voters.
            self.open_statement(now, run.ledger, deciders.signers(), false);
        }
    }
}
