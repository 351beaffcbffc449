//! In a run with validators, a sum counts only with the signature of another summer of its slice, a *fellow* (R41).
//!
//! Fellows hold the sum's inputs anyway, and compute it again while it spreads. So liars need two of a slice's three seats
//! for a wrong sum, and a dispute that convicts the sum bans both.
//!
//! A voter with more than a third of the weight needs no countersignature, because the run must trust it in any case.

use super::seats::Seats;
use super::slices::SignedSum;
use crate::chain::view::RunView;
use crate::chain::violation::{RuleViolation, require};
pub use crate::types::sums::{Countersignature, Opinion};
use crate::wire::{Body, Scheme, Signed};

impl Opinion {
    pub(crate) fn body(&self) -> Body {
        Body::Opinion(*self)
    }

    pub fn on(signed: &SignedSum, confirms: bool) -> Self {
        Self {
            slot: signed.sum.slot,
            slice: signed.sum.slice,
            summer: signed.summer,
            blob: signed.sum.blob(&signed.summer),
            confirms,
        }
    }
}

/// Whether a sum of the next round counts only with a countersignature.
pub(crate) fn is_needed(run: RunView<'_>, seats: &Seats, signed: &SignedSum) -> bool {
    let is_heavy = || {
        let voters = run.voters();
        voters.honest(voters.weight_of(&signed.summer))
    };
    seats.of(signed.slice()).len() > 1 && run.has_validators && !is_heavy()
}

/// Checks that a record has exactly the countersignatures that its sums need.
pub(in crate::chain) fn check(
    run: RunView<'_>,
    seats: &Seats,
    sums: &[SignedSum],
    found: &[Countersignature],
    scheme: Scheme,
) -> Result<(), RuleViolation> {
    let mut found = found.iter();
    for signed in sums.iter().filter(|one| is_needed(run, seats, one)) {
        let is_valid = |one: &Countersignature| {
            let message = Signed {
                signer: one.fellow,
                body: Opinion::on(signed, true).body(),
                signature: one.signature,
            };
            one.slice == signed.sum.slice
                && seats.fellows(signed.slice(), signed.summer).any(|id| id == one.fellow)
                && message.verify(scheme).is_ok()
        };
        if !found.next().is_some_and(is_valid) {
            return Err(RuleViolation::Refused {
                what: "sum",
                member: signed.summer,
                why: "no other summer of its slice has countersigned it",
            });
        }
    }
    require(found.next().is_none(), "it has a countersignature that no sum needs")
}
