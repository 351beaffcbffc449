//! How a member came by its points: the changes of its account, record by record, in a few lines.

use std::fmt;

use coordinatorless::chain::ChainState;
use coordinatorless::chain::ledger::{Account, Ledger, Pay};
use coordinatorless::chain::members::MemberStatus;
use coordinatorless::config::RunConfig;
use coordinatorless::internal::Validators;
use coordinatorless::notice::Notice;
use coordinatorless::types::{Finding, PeerId, Round, SignedVerdict};
use serde_json::{Value, json};

use crate::output::count;

/// Why a member's points, or its place in the run, changed.
#[derive(Debug, PartialEq, Eq)]
pub enum Cause {
    Training,
    /// Audits of other members' work.
    Audits,
    /// Ordinary audits of work that awaits a late audit. They earn nothing.
    UnwitnessedAudits,
    /// Points became final.
    Vesting,
    /// Anything else, in words.
    Event(String),
}

/// A line of a member's history: what happened in one round, or in several.
#[derive(Debug)]
pub struct Line {
    from: Round,
    to: Round,
    cause: Cause,
    /// Number of tokens for [`Cause::Training`], number of audits for both kinds of audit, else 0.
    amount: u64,
    /// Points earned or, if negative, lost. For [`Cause::Vesting`], the points that became final.
    points: i128,
}

impl Line {
    pub fn rounds(&self) -> String {
        match self.from == self.to {
            true => format!("round {}", self.from),
            false => format!("rounds {} to {}", self.from, self.to),
        }
    }

    /// Names the line's rounds for people. `trained` is the last round with training, if the run is complete.
    pub fn when(&self, trained: Option<Round>) -> String {
        match trained {
            Some(trained) if self.from > trained => "at the end".to_owned(),
            Some(trained) if self.to > trained => format!("from round {} to the end", self.from),
            _ => self.rounds(),
        }
    }

    /// Returns by how much all points of the member changed, and by how much its final points changed.
    fn changes(&self) -> [i128; 2] {
        match self.cause {
            Cause::Vesting => [0, self.points],
            _ => [self.points, 0],
        }
    }

    pub fn to_json(&self) -> Value {
        let [points, vested] = self
            .changes()
            .map(|change| change.clamp(i64::MIN.into(), i64::MAX.into()) as i64);
        json!({"from": self.from, "to": self.to, "points": points, "final": vested, "text": self.to_string()})
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let points = count(self.points.unsigned_abs(), "point");
        match &self.cause {
            Cause::Training => write!(f, "{points} for training on {}", count(self.amount, "token")),
            Cause::Audits => write!(f, "{points} for {} of other members", count(self.amount, "audit")),
            Cause::UnwitnessedAudits => write!(
                f,
                "no points for {} while too few electors were online to witness the work",
                count(self.amount, "ordinary audit")
            ),
            Cause::Vesting => write!(f, "{points} became final"),
            Cause::Event(what) => match self.points {
                0 => f.write_str(what),
                1.. => write!(f, "{points}: {what}"),
                _ => write!(f, "lost {points}: {what}"),
            },
        }
    }
}

/// How a member came by its points, from the first record on.
pub struct History {
    member: PeerId,
    /// Whether the member was a validator before the last added record.
    is_validator: bool,
    pub lines: Vec<Line>,
    /// The author and the round of the work in each audit of [`Cause::UnwitnessedAudits`].
    pub unwitnessed_audits: Vec<(PeerId, Round)>,
}

impl History {
    pub fn new(member: PeerId) -> Self {
        Self {
            member,
            is_validator: false,
            lines: Vec::new(),
            unwitnessed_audits: Vec::new(),
        }
    }

    /// Adds a change to the last line with the same cause. Begins a new line if there is none, or if an event came
    /// after it.
    pub fn add(&mut self, round: Round, cause: Cause, amount: u64, points: i128) {
        let is_event = matches!(cause, Cause::Event(_));
        if !is_event && amount == 0 && points == 0 {
            return;
        }
        let mut latest = self.lines.iter_mut().rev();
        let last = latest.find(|line| line.cause == cause || matches!(line.cause, Cause::Event(_)));
        match last.filter(|line| line.cause == cause) {
            Some(line) => {
                line.to = round;
                line.amount = line.amount.saturating_add(amount);
                line.points = line.points.saturating_add(points);
            }
            None => self.lines.push(Line {
                from: round,
                to: round,
                cause,
                amount,
                points,
            }),
        }
    }

    /// Adds what one record changed for the member.
    pub fn add_record(&mut self, config: &RunConfig, before: &ChainState, after: &ChainState, notices: &[Notice]) {
        let (id, round) = (self.member, after.agreed.round);
        self.is_validator = Validators::include(before, &id);
        // A member also loses points if nobody could check its work in time. No notice reports this loss, so its reason
        // is derived from the state before the record.
        let is_away = before
            .member(&id)
            .is_some_and(|member| member.status == MemberStatus::Inactive);
        let horizon = config.verification.verdict_rounds;
        let has_expired = before
            .agreed
            .disputes
            .iter()
            .any(|dispute| dispute.member == id && dispute.since.0.saturating_add(horizon) <= round.0);
        let unchecked = match (is_away, has_expired) {
            (true, false) => Some("was gone before others could check its work"),
            (false, true) => Some("too few members voted in a dispute over its work"),
            (true, true) => Some("was gone before others could check its work, or too few voted in a dispute over it"),
            (false, false) => None,
        };
        let ledgers = [&before.ledger, &after.ledger];
        self.add_points(before.pay(config), round, ledgers, notices, unchecked);
        self.add_unwitnessed_audits(before, round, notices);
        let is_told = notices
            .iter()
            .filter_map(|one| event(one, self.is_validator))
            .any(|(member, ..)| member == id);
        if before.is_active(&id) && !after.is_active(&id) && !is_told {
            let cut_off = "was cut off; the others went on without it, on a new branch";
            self.add(round, Cause::Event(cut_off.to_owned()), 0, 0);
        }
    }

    /// Adds the member's matches in the record of `round` that earn nothing because the work awaits a late audit.
    fn add_unwitnessed_audits(&mut self, before: &ChainState, round: Round, notices: &[Notice]) {
        for notice in notices {
            let Notice::Audit(SignedVerdict { auditor, verdict, .. }) = notice else {
                continue;
            };
            let is_own_match = *auditor == self.member && verdict.draw == 0 && verdict.finding == Finding::Match;
            if is_own_match && !before.deciders().pay_audits_of(&verdict.member, verdict.slot.round) {
                self.unwitnessed_audits.push((verdict.member, verdict.slot.round));
                self.add(round, Cause::UnwitnessedAudits, 1, 0);
            }
        }
    }

    /// Adds what one record changed in the member's account. `unchecked` is the reason for losses without a notice.
    fn add_points(
        &mut self,
        pay: Pay<'_>,
        round: Round,
        ledgers: [&Ledger; 2],
        notices: &[Notice],
        unchecked: Option<&str>,
    ) {
        let id = self.member;
        let [old, new] = ledgers.map(|ledger| account_of(ledger, id));
        let [lost_before, lost] = [&old, &new].map(|account| (account.slashed + account.unpaid) as i128);
        let [held_before, held] = [&old, &new].map(|account| (account.provisional_points() + account.vested) as i128);
        let earned = held + lost - held_before - lost_before;
        let (tokens, audits) = (new.tokens - old.tokens, new.audits - old.audits);
        let trained = match tokens {
            0 => 0,
            _ => training_points(pay, &old, round, tokens) as i128,
        };
        let audited = if audits > 0 { earned - trained } else { 0 };
        let events: Vec<_> = notices
            .iter()
            .filter_map(|one| event(one, self.is_validator))
            .filter(|(member, ..)| *member == id)
            .collect();
        let told: i128 = events.iter().map(|(_, points, _)| *points as i128).sum();
        let (unknown, untold) = (earned - trained - audited, lost_before + told - lost);
        let why = unchecked.unwrap_or("the records do not show why");

        for (points, what) in [(unknown, "the records do not show what for"), (untold, why)] {
            if points != 0 {
                self.add(round, Cause::Event(what.to_owned()), 0, points);
            }
        }
        self.add(round, Cause::Training, tokens, trained);
        self.add(round, Cause::Audits, audits, audited);
        let vested = new.final_points() as i128 - old.final_points() as i128;
        self.add(round, Cause::Vesting, 0, vested);
        for (_, points, what) in events {
            self.add(round, Cause::Event(what), 0, -(points as i128));
        }
    }
}

/// Returns the member that a notice is about, the points that it loses, and what happened to it.
fn event(notice: &Notice, is_validator: bool) -> Option<(PeerId, u128, String)> {
    let (member, points, what) = match notice {
        Notice::Joined(member, _) => (member, 0, "became a member".to_owned()),
        Notice::Left(member, _) => (member, 0, "left the run".to_owned()),
        Notice::Evicted(member, _) => (
            member,
            0,
            "delivered no work for too long and is no longer a member".to_owned(),
        ),
        Notice::Slashed {
            member,
            points,
            round,
            proof,
        } => {
            let fate = if is_validator { "convicted" } else { "banned" };
            (
                member,
                *points,
                format!("was {fate} after an audit of round {round}, because {proof}"),
            )
        }
        Notice::Unpaid {
            member,
            points,
            round,
            finding,
        } => {
            let what = match finding {
                Finding::TraceWithheld => "the training steps",
                _ => "the data",
            };
            (
                member,
                *points,
                format!("did not show its auditors {what} of round {round}"),
            )
        }
        _ => return None,
    };
    Some((*member, points, what))
}

/// Returns a copy of a member's account, or an empty account if it has none.
pub fn account_of(ledger: &Ledger, id: PeerId) -> Account {
    let accounts = ledger.get(&id).cloned().into_iter().collect();
    let mut alone = Ledger {
        accounts,
        ..Ledger::default()
    };
    alone.open(id).clone()
}

/// Returns the points that a member with this account gets for training on `tokens` tokens.
fn training_points(pay: Pay<'_>, account: &Account, round: Round, tokens: u64) -> u128 {
    let mut alone = Ledger {
        accounts: vec![account.clone()],
        ..Ledger::default()
    };
    alone.grant_by(pay, account.id, round, tokens, true);
    alone.issued
}

#[cfg(test)]
mod tests {
    use coordinatorless::chain::ledger::Grant;
    use coordinatorless::config::RewardConfig;

    use super::*;

    const ID: PeerId = PeerId([0x1f; 32]);

    fn texts(history: &History) -> Vec<String> {
        let lines = history.lines.iter();
        lines.map(|line| format!("{}: {line}", line.rounds())).collect()
    }

    /// Returns the history of a member that earns points in rounds 1 to 99, and its ledger after round 108.
    fn simulated() -> (History, Ledger) {
        let rewards = RewardConfig {
            vesting_rounds: 16,
            flops_per_token: 1_000_000_000,
            nominal_round_secs: 600,
            ..RewardConfig::default()
        };
        let (mut history, mut ledger) = (History::new(ID), Ledger::default());
        for round in (1..=108).map(Round) {
            let (before, mut notices) = (ledger.clone(), Vec::new());
            if round.0.is_multiple_of(10) && round.0 < 100 {
                ledger.bounty(&rewards, ID, round, 1000);
            }
            if round == Round(60) {
                let points = ledger.fail(&rewards, ID, Round(55), 1000, 3);
                notices.push(Notice::Unpaid {
                    member: ID,
                    points,
                    round: Round(55),
                    finding: Finding::NotOpened,
                });
            }
            match round.0 {
                1..100 => ledger.grant(&rewards, ID, round, 1000, true),
                100 => notices.push(Notice::Left(ID, round)),
                // Nobody could check rounds 92 to 99, so their points are lost.
                _ => {
                    ledger.void(ID, Round(round.0 - 9));
                }
            }
            ledger.vest(&rewards, round, None, |_| 0);
            let unchecked = (round.0 > 100).then_some("was gone");
            history.add_points(Pay::from(&rewards), round, [&before, &ledger], &notices, unchecked);
        }
        (history, ledger)
    }

    #[test]
    fn the_lines_of_a_history_add_up_to_the_balance() {
        let (history, ledger) = simulated();
        let account = ledger.get(&ID).unwrap();
        let sum = |column: usize| history.lines.iter().map(|line| line.changes()[column]).sum::<i128>();
        assert_eq!(sum(0), (account.provisional_points() + account.vested) as i128);
        assert_eq!(sum(1), account.final_points() as i128);
        assert!(account.vested > 0 && account.unpaid > 0);
    }

    #[test]
    fn a_hundred_rounds_are_told_in_a_few_lines() {
        let lines = texts(&simulated().0);
        let expected = [
            ("rounds 1 to 60: ", " points for training on 60,000 tokens"),
            ("rounds 10 to 60: ", " points for 6 audits of other members"),
            ("rounds 17 to 60: ", " points became final"),
            (
                "round 60: lost ",
                " points: did not show its auditors the data of round 55",
            ),
            ("rounds 61 to 99: ", " points for training on 39,000 tokens"),
            ("rounds 61 to 100: ", " points became final"),
            ("rounds 70 to 90: ", " points for 3 audits of other members"),
            ("round 100: ", "left the run"),
            ("rounds 101 to 108: lost ", " points: was gone"),
            ("rounds 101 to 107: ", " points became final"),
        ];
        assert_eq!(lines.len(), expected.len(), "{lines:#?}");
        for (line, (start, end)) in lines.iter().zip(expected) {
            assert!(
                line.starts_with(start) && line.ends_with(end),
                "{line:?}: {start:?} {end:?}"
            );
        }
    }

    #[test]
    fn a_history_does_not_invent_a_cause() {
        let (mut history, rewards, mut ledger) = (History::new(ID), RewardConfig::default(), Ledger::default());
        let mut add = |round, change: fn(&mut Ledger)| {
            let before = ledger.clone();
            change(&mut ledger);
            history.add_points(Pay::from(&rewards), round, [&before, &ledger], &[], None);
        };
        add(Round(1), |ledger| {
            let grant = Grant {
                round: Round(1),
                points: 5,
            };
            ledger.open(ID).provisional.push(grant);
        });
        add(Round(2), |ledger| {
            ledger.void(ID, Round(1));
        });
        let expected = [
            "round 1: 5 points: the records do not show what for",
            "round 2: lost 5 points: the records do not show why",
        ];
        assert_eq!(texts(&history), expected);
    }
}
