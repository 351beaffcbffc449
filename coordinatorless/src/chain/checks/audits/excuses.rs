//! Excuses for audits that a member has missed in a break (R29).
//!
//! **Breaks are free.** Auditors ask as soon as a round is decided, so a member misses them only if it goes away between its commit
//! and that record. It cannot always wait: an exchange may take minutes, and Docker gives ten seconds. Nor can it answer on the next
//! day, when no auditor has that round's model. So the chain *excuses* such an audit. A mismatch still convicts.
//!
//! A cheat could go away whenever an auditor asks, so excuses are rationed: an account begins with a few, and earns one with
//! [`MATCHES_PER_EXCUSE`] matching audits. An excuse covers one break. A stranger is not paid for one round of such a break, because
//! keys and their first excuses are cheap.
//!
//! **Limit.** A cheat that is away for each of its audited lies can invent about a ninth of its work. One that takes a new key after
//! its first excuses is paid for the false rounds until an auditor asks. Those are many for a trusted key, and while a crowd arrives.

use super::{Audits, Dispute, Excuses};
use crate::chain::membership::members::Member;
use crate::chain::outcome::{Loss, Outcome};
use crate::chain::view::RunView;
use crate::types::*;

const FIRST_EXCUSES: u64 = 4;
const FIRST_EXCUSES_OF_STRANGERS: u64 = 1;
/// An honest member needs far fewer excuses. But liars can delay their audits until it is away, and so use one for each break.
const MATCHES_PER_EXCUSE: u32 = 8;

impl Audits {
    /// Whether a dispute ends without a penalty, because it is only about the silence of a member that has signed off or was barred.
    /// `finding` is that of the voters so far.
    pub(super) fn excuse_absence(
        &mut self,
        run: RunView<'_>,
        open: &Dispute,
        finding: Option<Finding>,
        outcomes: &mut Vec<Outcome>,
    ) -> bool {
        // Anybody can report a mismatch. It stands in the way only until the voters have found that they get nothing to replay.
        let is_about_silence = match finding {
            None if open.finding == Finding::Unclear => false,
            None => !open.required_replay() && open.votes.iter().all(|(_, found)| *found != Finding::Mismatch),
            Some(found) => found == Finding::NotOpened || (found == Finding::TraceWithheld && !open.has_replay_proof),
        };
        let is_away = run.members.has_left(&open.member) || run.barred().contains(&open.member);
        is_about_silence && is_away && self.use_excuse(run, open, outcomes)
    }

    /// Returns what a member loses for not opening its accumulators; `None` if it has an excuse.
    pub(super) fn loss_for_silence(
        &mut self,
        run: RunView<'_>,
        open: &Dispute,
        outcomes: &mut Vec<Outcome>,
    ) -> Option<Loss> {
        if self.use_excuse(run, open, outcomes) {
            return None;
        }
        // The account loses its matches, and with them its debt of the excuses that they have earned.
        let mut excuses = self.excuses.of(&open.member);
        excuses.used = excuses.used.min(first_excuses(run, &open.member));
        self.excuses.insert(open.member, excuses);
        Some(Loss::Penalty(open.claim.tokens))
    }

    /// Whether an excuse covers the break in which the member has missed this audit. Uses one up if the break is new, and a
    /// stranger then loses the points of this round. Further accusations take no more.
    fn use_excuse(&mut self, run: RunView<'_>, open: &Dispute, outcomes: &mut Vec<Outcome>) -> bool {
        let (member, round, excuses) = (open.member, open.round, self.excuses.of(&open.member));
        let stay = Some(
            run.members
                .get(&member)
                .map_or(round, |member| end_of_stay(member, round)),
        );
        if excuses.last_stay == stay {
            return true;
        }
        let matches = run.ledger.get(&member).map_or(0, |one| one.proofs);
        if excuses.used >= first_excuses(run, &member) + u64::from(matches / MATCHES_PER_EXCUSE) {
            return false;
        }
        let (used, last_stay) = (excuses.used + 1, stay);
        self.excuses.insert(member, Excuses { used, last_stay });
        if run.members.is_stranger(&member) {
            outcomes.push(Outcome::Unpaid {
                member,
                round,
                finding: Finding::NotOpened,
                loss: Loss::Round,
            });
        }
        true
    }

    /// Drops the excuses of a key whose account the ledger drops.
    pub(in crate::chain) fn forget(&mut self, id: &PeerId) {
        self.excuses.remove(id);
    }
}

fn first_excuses(run: RunView<'_>, id: &PeerId) -> u64 {
    match run.members.is_stranger(id) {
        true => FIRST_EXCUSES_OF_STRANGERS,
        false => FIRST_EXCUSES,
    }
}

/// Returns the last round of the member's unbroken work from `round` on.
fn end_of_stay(member: &Member, round: Round) -> Round {
    let worked = member.work.iter().map(|(at, _)| *at);
    worked.fold(round, |last, at| if at == last.next() { at } else { last })
}
