//! How a dispute ends (R27).

use super::verdicts::bounty;
use super::{Audits, Dispute};
use crate::chain::authority::Authority;
use crate::chain::membership::members::Member;
use crate::chain::outcome::{Loss, Outcome};
use crate::chain::view::RunView;
use crate::types::*;

impl Audits {
    /// Ends an open dispute, if it has enough votes or its member has an excuse.
    pub(in crate::chain) fn resolve(
        &mut self,
        run: RunView<'_>,
        authority: &Authority,
        open: &Dispute,
    ) -> Vec<Outcome> {
        let (member, mut outcomes) = (open.member, Vec::new());
        let finding = match authority {
            Authority::Friends(_) => open.outcome(&run.voters()),
            Authority::Validators(validators) => validators.finding(run, open),
        };
        let is_excused = self.excuse_absence(run, open, finding, &mut outcomes);
        if is_excused || finding.is_some_and(|found| !matches!(found, Finding::Match | Finding::Unclear)) {
            outcomes.push(Outcome::Doubted(member));
        }
        if is_excused || finding.is_some() {
            self.disputes
                .retain(|one| (one.round, one.member) != (open.round, member));
        }
        if let Some(finding) = finding.filter(|_| !is_excused) {
            self.settle(run, authority, open, finding, &mut outcomes);
        }
        outcomes
    }

    fn settle(
        &mut self,
        run: RunView<'_>,
        authority: &Authority,
        open: &Dispute,
        finding: Finding,
        outcomes: &mut Vec<Outcome>,
    ) {
        let (member, round) = (open.member, open.round);
        if let Some(auditable) = self.rounds.iter_mut().find(|one| one.round == round) {
            auditable.settled.push(member);
        }
        if finding == open.finding && open.required_replay() && !run.members.is_banned(&open.accuser) {
            outcomes.push(bounty(open.accuser, open.claim));
        }
        match finding {
            Finding::Mismatch => {
                let why = "more than a third of the weight found that it did not do the work it claimed";
                outcomes.push(Outcome::Convicted { member, round, why });
            }
            Finding::Match if open.required_replay() => refute(run, open, outcomes),
            Finding::Match => {}
            Finding::Unclear => {
                if let Authority::Validators(validators) = authority {
                    outcomes.push(Outcome::Unpaid {
                        member,
                        round,
                        finding,
                        loss: Loss::Tokens(validators.tokens_per_audit(run, open)),
                    });
                }
            }
            Finding::NotOpened | Finding::TraceWithheld => {
                let loss = match finding {
                    Finding::NotOpened => self.loss_for_silence(run, open, outcomes),
                    _ => Some(Loss::Round),
                };
                outcomes.extend(loss.map(|loss| Outcome::Unpaid {
                    member,
                    round,
                    finding,
                    loss,
                }));
                if was_online(run, open) {
                    let why = "more than a third of the weight found three times that it did not open its accumulators, or withheld or changed its trace";
                    outcomes.push(Outcome::Strike { member, round, why });
                }
            }
        }
    }

    /// Settles the rounds of a member that is banned for `round`: that round, all later ones, and the disputed ones. Matches on
    /// these rounds then earn nothing. No auditor can accuse a banned member, so an accomplice could otherwise report false ones.
    pub(in crate::chain) fn settle_for_ban(&mut self, member: PeerId, round: Round) {
        for auditable in &mut self.rounds {
            let mut disputes = self.disputes.iter();
            let is_disputed = disputes.any(|one| (one.round, one.member) == (auditable.round, member));
            if (auditable.round >= round || is_disputed) && !auditable.settled.contains(&member) {
                auditable.settled.push(member);
            }
        }
    }

    /// Closes the rounds that can no longer be audited after the next record, and the disputes that have expired with too few votes.
    /// Disputes over banned members end too. Disputes over members that left go on.
    pub(in crate::chain) fn close_expired(&mut self, run: RunView<'_>) -> Vec<Outcome> {
        let is_over =
            |since: Round| since.0.saturating_add(run.config.verification.verdict_rounds) <= run.next_round().0;
        self.rounds.retain(|one| !is_over(one.round));
        let expired = self.disputes.extract_if(.., |one| is_over(one.since));
        let voided = expired.map(|Dispute { member, round, .. }| Outcome::Voided { member, round });
        let outcomes = voided.filter(|_| !run.has_validators).collect();
        self.disputes.retain(|one| !run.members.is_banned(&one.member));
        self.disputes.sort();
        outcomes
    }
}

/// Punishes an accuser whose replay the voters have refuted.
fn refute(run: RunView<'_>, open: &Dispute, outcomes: &mut Vec<Outcome>) {
    outcomes.push(Outcome::Strike {
        member: open.accuser,
        round: open.round,
        why: "more than a third of the weight refuted three of its accusations",
    });
    // Strangers must not take an honest accuser's votes.
    let is_trusted_match = |(id, found): &(PeerId, Finding)| *found == Finding::Match && !run.members.is_stranger(id);
    if open.votes.iter().any(is_trusted_match) {
        outcomes.push(Outcome::Doubted(open.accuser));
    }
}

/// Whether the accused was online when the dispute began, and still is. It was online if its work was counted. For a dispute
/// that begins with the next record, only the last round is checked, because that record's contributions are counted later.
fn was_online(run: RunView<'_>, open: &Dispute) -> bool {
    let was_there = |one: &Member| open.since == run.next_round() || one.worked_in(open.since);
    let accused = run.members.get(&open.member);
    accused.is_some_and(|one| one.is_active() && one.missed_rounds == 0 && was_there(one))
}
