//! Makes the entries of the journal ([`crate::journal`]) from records and the states around them.

mod causes;
pub(crate) mod notes;

use crate::chain::money::ledger::{Account, Ledger};
use crate::chain::state::ChainState;
use crate::config::RunConfig;
use crate::journal::{Accounts, Balance, Balances, Changes, Entry, SPAN_ROUNDS};
use crate::notice::Notice;
use crate::types::*;

/// Returns the entry of a record. `before` is the state after the previous record, or the one that the record was
/// applied to; both give the same entry. `after` and `notices` are the record's results.
pub fn entry(
    config: &RunConfig,
    before: &ChainState,
    record: &Record,
    after: &ChainState,
    notices: &[Notice],
) -> Entry {
    if let Some(entry) = after.released.as_ref().and_then(|released| released.entry()) {
        return entry;
    }
    let round = record.slot.round;
    // A regroup or a roster changes the state before the record is applied, and these changes belong to the entry.
    let genesis = (round == Round(1)).then(|| ChainState::genesis_of(after.agreed.run, config));
    let before = genesis.as_ref().unwrap_or(before.certified());
    let old = balances(round.previous(), &before.ledger);
    let new = balances(round, &after.ledger);
    let is_whole = genesis.is_some() || round.0.is_multiple_of(SPAN_ROUNDS);
    let accounts = Accounts {
        balances: Changes::between((!is_whole).then_some(&old), &new),
        histories: causes::histories(config, [before, after], [&old, &new], notices),
    };
    Entry {
        round,
        accounts: Some(accounts),
        note: notes::note(config, before, record, after),
    }
}

/// Returns the entries of consecutive records after the state `first`. `results` has the state after each record, and
/// its notices.
pub fn entries(
    config: &RunConfig,
    first: &ChainState,
    records: &[CertifiedRecord],
    results: &[(ChainState, Vec<Notice>)],
) -> Vec<Entry> {
    let (mut entries, mut before) = (Vec::new(), first);
    for (decided, (after, notices)) in records.iter().zip(results) {
        entries.push(entry(config, before, &decided.record, after, notices));
        before = after;
    }
    entries
}

/// Returns the entry with which the accounts of a journal begin, if the peer lacks the records up to this state.
pub(crate) fn opening(state: &ChainState) -> Entry {
    let round = state.agreed.round;
    Entry {
        round,
        accounts: Some(Accounts::opening(&balances(round, &state.ledger))),
        note: None,
    }
}

/// Returns the members' balances in the ledger after `round`.
pub fn balances(round: Round, ledger: &Ledger) -> Balances {
    let balance = |account: &Account| Balance {
        address: account.address.clone(),
        signer: account.signer,
        tokens: account.tokens,
        provisional: account.provisional_points(),
        vested: account.vested,
        contested: account.contested,
        slashed: account.slashed,
        unpaid: account.unpaid,
        strikes: account.strikes,
        audits: account.audits,
        proofs: account.proofs,
        convicted: account.convicted,
    };
    Balances {
        round,
        issued: ledger.issued(),
        accounts: ledger
            .accounts()
            .map(|account| (account.id, balance(account)))
            .collect(),
    }
}
