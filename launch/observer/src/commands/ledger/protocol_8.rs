//! `murmur ledger` for a run of protocol 8, whose records this program reads but cannot replay.

use coordinatorless::chain::ledger::Account;
use coordinatorless::released::protocol_8::records::{Balances, Fault, balances};
use coordinatorless::store::Store;
use coordinatorless::types::Round;

use super::history::{Cause, History};

/// Returns the balances after `round` if they are stored, and otherwise the last ones. `None`: there are no records.
pub fn balances_after(store: &Store, round: Option<Round>) -> Result<Option<Balances>, Fault> {
    let last = Round(u64::MAX);
    match balances(store, round.unwrap_or(last))? {
        Some(found) if round.is_none_or(|round| round == found.round) => Ok(Some(found)),
        _ => balances(store, last),
    }
}

/// Returns a member's history in sums, since its single steps follow from rules that this program lacks.
pub fn history_of(account: &Account, last: Round) -> History {
    let signed = |points: u128| i128::try_from(points).unwrap_or(i128::MAX);
    let mut history = History::new(account.id);
    let all = Cause::Event("the sum of all rounds under protocol 8".to_owned());
    history.add(last, all, 0, signed(account.provisional_points() + account.vested));
    history.add(last, Cause::Vesting, 0, signed(account.final_points()));
    history
}
