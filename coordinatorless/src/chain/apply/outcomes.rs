//! Passes each outcome on to the owners that it concerns.

use super::Transition;
use crate::chain::checks::audits::MAX_STRIKES;
use crate::chain::money::ledger::Pay;
use crate::chain::outcome::{Loss, Outcome};
use crate::notice::Notice;
use crate::types::*;

impl Transition<'_> {
    pub(super) fn carry_out(&mut self, outcomes: Vec<Outcome>) {
        let (now, pay) = (self.now, Pay::new(&self.config.rewards));
        for outcome in outcomes {
            match outcome {
                Outcome::Rejected { from, kind, reason } => self.notices.push(Notice::Rejected {
                    from,
                    kind,
                    reason,
                    count: 1,
                }),
                Outcome::Trained { member, tokens } => self.pay_work(pay, member, tokens),
                Outcome::Audited { auditor, tokens } => self.next.ledger.grant_bounty(pay, auditor, now, tokens),
                Outcome::Matched { member, is_reliable } => self.next.ledger.count_match(member, is_reliable),
                Outcome::Confirmed { member, round, tokens } => {
                    self.next.members.confirm(&member, tokens, round);
                    let (run, owners) = self.split();
                    owners.strangers.renew_claim(run, member, round);
                }
                Outcome::Doubted(member) if self.next.members.is_stranger(&member) => {
                    self.next.members.disarm(&member, now);
                    let (run, owners) = self.split();
                    owners.strangers.doubt(run, &member);
                }
                Outcome::Doubted(_) => {}
                Outcome::Voided { member, round } => _ = self.next.ledger.void(member, round),
                Outcome::Unpaid {
                    member,
                    round,
                    finding,
                    loss,
                } => {
                    let points = self.take_points(pay, member, round, loss);
                    self.notices.push(Notice::Unpaid {
                        member,
                        points,
                        round,
                        finding,
                    });
                }
                Outcome::Strike { member, round, why } => {
                    if self.next.ledger.strike(&self.config.rewards, member, now) >= MAX_STRIKES {
                        self.slash_and_ban(member, round, why);
                    }
                }
                Outcome::Convicted { member, round, why } => {
                    self.slash_and_ban(member, round, why);
                    self.next.ledger.convict(member, round);
                }
                Outcome::Disarmed(member) => self.next.members.disarm(&member, now),
                Outcome::Admitted(member, join) => self.admit(member, &join),
                Outcome::Evicted(member) => self.evict(member),
                Outcome::Measured { member, speed } => self.next.members.note_speed(&member, speed),
                Outcome::SpeedTested {
                    member,
                    requested_in,
                    proven,
                } => {
                    self.next.members.end_speed_test(&member, requested_in, proven);
                    self.notices.push(Notice::Speed {
                        member,
                        requested_in,
                        proven,
                    });
                }
            }
        }
    }

    fn pay_work(&mut self, pay: Pay<'_>, id: PeerId, tokens: u64) {
        let next = &mut self.next;
        next.batches.count(tokens);
        // A member that this record bans is not paid, though its contribution is in the model.
        if next.members.is_banned(&id) || (next.is_validator(&id) && next.ledger.is_convicted(&id)) {
            return;
        }
        // With validators, the escrow is the reason to keep a key, and equal work earns equal points (R46).
        let lives = !next.has_validators() && next.member(&id).is_some_and(|one| !one.speed_test_failed);
        next.ledger.grant(pay, id, self.now, tokens, lives);
    }

    /// Takes what a member loses for its work of `round`, and returns the number of points.
    fn take_points(&mut self, pay: Pay<'_>, member: PeerId, round: Round, loss: Loss) -> u128 {
        let ledger = &mut self.next.ledger;
        match loss {
            Loss::Round => ledger.void(member, round),
            Loss::RoundAnd(later) => [round.0]
                .into_iter()
                .chain(later)
                .map(|at| ledger.void(member, Round(at)))
                .sum(),
            Loss::Tokens(tokens) => ledger.take_pay(pay, member, round, tokens, 1),
            Loss::Penalty(tokens) => {
                ledger.penalize(pay, member, round, tokens, self.config.verification.unopened_costs())
            }
        }
    }

    /// Bans a member and takes its unvested points, after proven cheating or a third strike. A validator stays (R43).
    fn slash_and_ban(&mut self, member: PeerId, round: Round, proof: &'static str) {
        // One record may convict a member for two rounds. Only the first conviction has an effect.
        if self.next.members.is_banned(&member) {
            return;
        }
        let points = self.next.ledger.slash(member);
        if !self.next.is_validator(&member) {
            self.next.members.ban(&member);
            self.next.audits.settle_for_ban(member, round);
        }
        self.notices.push(Notice::Slashed {
            member,
            points,
            round,
            proof,
        });
    }
}
