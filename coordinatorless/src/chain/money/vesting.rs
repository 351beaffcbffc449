//! When points vest, and which accounts the ledger keeps (R29, R39).
//!
//! **A member is trusted** until it fails to open its accumulators to an auditor. Its points vest without proofs, because a
//! short run has too few audits to prove everybody. A run with validators does not trust its strangers in this way.
//!
//! **Other members need proofs.** One or two matches may come from accomplices, so an account needs three, or one by a reliable
//! voter (`audits/verdicts.rs`). A member that has come shortly before the run's end, and is still there, needs only one: it has had no
//! time for more.
//!
//! **Strangers must earn their accounts.** Every peer holds the whole ledger, and liars can take hundreds of new keys in each test. So the ledger drops a former member
//! that has no final points, if it has no provisional ones either, or if it was banned.
//!
//! Liars could still have one batch matched under each key. So a ledger with more than [`FREE_ACCOUNTS`] has a *minimum* of work
//! for a new account, which grows with the ledger. The ledger then grows with the square root of the work: to about 50,000 accounts
//! if 14 cards do nothing else for 100,000 rounds.

use super::ledger::{Account, REQUIRED_PROOFS};
use crate::chain::membership::members::Member;
use crate::chain::view::RunView;

/// A ledger with so many accounts has no minimum. A full run has room for the keys of ten tests besides its members.
const FREE_ACCOUNTS: usize = 4096;
/// The minimum grows by one batch with so many further accounts.
const ACCOUNTS_PER_BATCH: usize = 16;

/// The number of audits that must have proven an account's work for its points to vest.
pub fn needed_proofs(run: RunView<'_>, account: &Account) -> u32 {
    // The escrow stands in for proofs (R46).
    if run.has_validators {
        return 0;
    }
    let has_auditor = run.votes.weights().iter().any(|(other, _)| *other != account.id);
    // Old keys, each with an accomplice's match, must not return for the end. The chain remembers only recent work.
    let is_late = |one: &Member| one.is_active() && one.work.len() as u64 >= account.rounds;
    let sees_end = || run.is_trained() && run.members.get(&account.id).is_some_and(is_late);
    match run.config.verification.audit_permille > 0 && has_auditor && !account.is_trusted() {
        true if sees_end() => 1,
        true => REQUIRED_PROOFS,
        false => 0,
    }
}

/// The batches that a stranger's account lacks of the minimum; 0 for other accounts, and once it has final points.
pub fn missing_batches(run: RunView<'_>, account: &Account) -> u64 {
    let all = run.ledger.accounts().len();
    if all <= FREE_ACCOUNTS || account.vested > 0 || !run.members.is_stranger(&account.id) {
        return 0;
    }
    let minimum = (all - FREE_ACCOUNTS) / ACCOUNTS_PER_BATCH;
    (minimum as u64).saturating_sub(account.tokens / run.batch_tokens())
}

/// Whether a member's points must wait for the minimum of work, or for the run's end. The ledger can never drop an account with
/// final points.
pub(in crate::chain) fn lacks_work(run: RunView<'_>, account: &Account) -> bool {
    missing_batches(run, account) > 0 && run.members.get(&account.id).is_some()
}

/// Whether the ledger drops the account of this former member when the chain forgets the member.
pub(in crate::chain) fn leaves_nothing(run: RunView<'_>, member: &Member) -> bool {
    run.ledger.get(&member.id).is_some_and(|account| {
        let is_void = account.vested == 0 && (account.provisional.is_empty() || member.is_banned());
        (is_void && run.members.is_stranger(&member.id)) || missing_batches(run, account) > 0
    })
}
