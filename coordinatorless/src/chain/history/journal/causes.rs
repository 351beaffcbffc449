//! Finds the causes of the changes that one record has made to the members' accounts.

use std::collections::{BTreeMap, BTreeSet};

use crate::chain::state::ChainState;
use crate::config::RunConfig;
use crate::journal::{Balance, Balances, Cause, History, Posting};
use crate::notice::Notice;
use crate::types::*;

/// Returns what a record has changed for each member. The arrays have the values before the record and after it.
pub(super) fn histories(
    config: &RunConfig,
    [before, after]: [&ChainState; 2],
    [old, new]: [&Balances; 2],
    notices: &[Notice],
) -> BTreeMap<PeerId, History> {
    let (round, pay, zeros) = (new.round, before.view(config).pay(), Balance::default());
    let mut events = by_member(notices.iter().filter_map(|notice| event(before, round, notice)));
    let members = old.accounts.keys().chain(new.accounts.keys()).chain(events.keys());
    let members: BTreeSet<PeerId> = members.copied().collect();
    let mut histories = BTreeMap::new();
    for id in members {
        let (mut history, events) = (History::default(), events.remove(&id).unwrap_or_default());
        if round == Round(1) && before.is_active(&id) {
            history.add(Posting::new(round, Cause::Founded, 0, 0));
        }
        let is_cut_off = before.is_active(&id) && !after.is_active(&id) && events.is_empty();
        let change = Change {
            round,
            old: old.accounts.get(&id).unwrap_or(&zeros),
            new: new.accounts.get(&id).unwrap_or(&zeros),
        };
        let trained = before.ledger.training_points(pay, id, change.tokens());
        change.explain(&mut history, trained, events, || unchecked(config, before, id, round));
        if is_cut_off {
            history.add(Posting::new(round, Cause::CutOff, 0, 0));
        }
        if !history.0.is_empty() {
            histories.insert(id, history);
        }
    }
    histories
}

fn by_member(postings: impl Iterator<Item = (PeerId, Posting)>) -> BTreeMap<PeerId, Vec<Posting>> {
    let mut grouped = BTreeMap::<_, Vec<_>>::new();
    for (member, posting) in postings {
        grouped.entry(member).or_default().push(posting);
    }
    grouped
}

/// One account before and after the record of `round`.
struct Change<'a> {
    round: Round,
    old: &'a Balance,
    new: &'a Balance,
}

impl Change<'_> {
    /// The tokens that the record counts. An account that the record discards has none.
    fn tokens(&self) -> u64 {
        self.new.tokens.saturating_sub(self.old.tokens)
    }

    fn growth(&self, points: impl Fn(&Balance) -> u128) -> i128 {
        signed(points(self.new)) - signed(points(self.old))
    }

    /// Adds postings whose sum is this change. `trained` are the points for the tokens, `events` are those that
    /// notices report, and `unchecked` gives the cause of all other losses.
    fn explain(&self, history: &mut History, trained: u128, events: Vec<Posting>, unchecked: impl Fn() -> Cause) {
        let mut add = |cause, amount, points| history.add(Posting::new(self.round, cause, amount, points));
        let lost = self.growth(|balance| balance.slashed.saturating_add(balance.unpaid));
        let (earned, trained) = (self.growth(Balance::points) + lost, signed(trained));
        let audits = self.new.audits.saturating_sub(self.old.audits);
        let audited = if audits > 0 { earned - trained } else { 0 };
        let unexplained = earned - trained - audited;
        let untold = -lost - events.iter().map(|event| event.points).sum::<i128>();
        if unexplained != 0 {
            add(Cause::Unexplained, 0, unexplained);
        }
        if untold != 0 {
            add(unchecked(), 0, untold);
        }
        add(Cause::Training, self.tokens(), trained);
        add(Cause::Audits, audits, audited);
        add(Cause::Vesting, 0, self.growth(Balance::final_points));
        events.into_iter().for_each(|event| history.add(event));
    }
}

/// Limits points to 100 bits, which no run reaches, so that their sums and differences cannot overflow.
fn signed(points: u128) -> i128 {
    points.min(1 << 100) as i128
}

/// Returns the cause of a loss that no notice reports. It follows from the state before the record of `round`.
fn unchecked(config: &RunConfig, before: &ChainState, id: PeerId, round: Round) -> Cause {
    let horizon = config.verification.verdict_rounds;
    let mut disputes = before.audits.disputes().iter();
    Cause::Unchecked {
        was_away: before.members.is_former(&id),
        lacked_votes: disputes.any(|one| one.member == id && one.since.0.saturating_add(horizon) <= round.0),
    }
}

/// Returns the member that a notice of the record of round `now` is about, and what has happened to the member.
fn event(before: &ChainState, now: Round, notice: &Notice) -> Option<(PeerId, Posting)> {
    let (member, lost, cause) = match *notice {
        Notice::Joined(member, _) => (member, 0, Cause::Joined),
        Notice::Left(member, _) => (member, 0, Cause::Left),
        Notice::Evicted(member, _) => (member, 0, Cause::Evicted),
        Notice::Slashed {
            member,
            points,
            round,
            proof,
        } => {
            let (is_banned, proof) = (!before.is_validator(&member), proof.to_owned());
            (
                member,
                points,
                Cause::Convicted {
                    round,
                    is_banned,
                    proof,
                },
            )
        }
        Notice::Unpaid {
            member,
            points,
            round,
            finding,
        } => match finding {
            Finding::TraceWithheld => (member, points, Cause::WithheldTrace { round }),
            Finding::Unclear => (member, points, Cause::Unclear { round }),
            _ => (member, points, Cause::WithheldData { round }),
        },
        _ => return None,
    };
    Some((member, Posting::new(now, cause, 0, -signed(lost))))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GONE: Cause = Cause::Unchecked {
        was_away: true,
        lacked_votes: false,
    };

    /// An account with these tokens, audits, provisional, vested and unpaid points.
    fn balance(tokens: u64, audits: u64, [provisional, vested, unpaid]: [u128; 3]) -> Balance {
        Balance {
            tokens,
            audits,
            provisional,
            vested,
            unpaid,
            ..Balance::default()
        }
    }

    fn explained(old: &Balance, new: &Balance, trained: u128, events: Vec<Posting>) -> Vec<(Cause, u64, i128)> {
        let (mut history, round) = (History::default(), Round(9));
        Change { round, old, new }.explain(&mut history, trained, events, || GONE);
        history
            .0
            .into_iter()
            .map(|one| (one.cause, one.amount, one.points))
            .collect()
    }

    #[test]
    fn the_postings_of_a_record_add_up_to_the_change_of_the_balance() {
        let withheld = Cause::WithheldData { round: Round(5) };
        let events = vec![Posting::new(Round(9), withheld.clone(), 0, -30)];
        let (old, new) = (balance(1000, 1, [100, 50, 0]), balance(1200, 2, [78, 70, 37]));
        let expected = [
            (GONE, 0, -7),
            (Cause::Training, 200, 20),
            (Cause::Audits, 1, 15),
            (Cause::Vesting, 0, 20),
            (withheld, 0, -30),
        ];
        assert_eq!(explained(&old, &new, 20, events), expected);
    }

    #[test]
    fn a_history_does_not_invent_a_cause() {
        let (none, some) = (Balance::default(), balance(0, 0, [5, 0, 0]));
        assert_eq!(explained(&none, &some, 0, Vec::new()), [(Cause::Unexplained, 0, 5)]);
        assert_eq!(explained(&some, &some, 0, Vec::new()), []);
        let discarded = balance(1000, 2, [5, 0, 0]);
        assert_eq!(
            explained(&discarded, &none, 0, Vec::new()),
            [(Cause::Unexplained, 0, -5)]
        );
    }
}
