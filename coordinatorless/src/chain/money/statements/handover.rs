//! Hand-overs: statements that replace signers who leave in good order (R30).
//!
//! An ordinary statement is signed `finality_rounds` after it was opened, and the voters that it names sign the next one
//! more than that much later. Nobody who presses Ctrl-C waits for so long. So if signers leave, the record of their leave
//! opens a *hand-over*, a statement that is signed at once. It takes the place of an open statement that nobody could
//! sign yet, and waits behind any other.
//!
//! The branch of a hand-over is not final. So the hand-over says as little as possible that depends on the branch:
//! - **Its points** have vested, so they pay for work that is `vesting_rounds` old. Unless that is less than
//!   `finality_rounds`, all branches have this work in common.
//! - **Its convicts** are those whose conviction is `finality_rounds` old.
//! - **Its voters** have the weights of their recent work. Only those who signed a request to leave are left out, so liars gain
//!   no seat by cutting others off for a few rounds. Absent members are left out only if they would have half.
//! - A minority that went on alone makes none, and a run with validators needs none.
//!
//! A hand-over pays like any statement. So hand-overs delay nobody's pay, however often they replace the open statement.
//!
//! **Limits.** A founder cannot hand over until others have more than a fifth of the weight, or a caretaker is there. If the branch of a
//! hand-over loses, a contract that took it may be stuck. That contract has also paid for lost work if `vesting_rounds`
//! is below `finality_rounds`.

use super::{Signer, Statements, as_signers, has_quorum, weight_of};
use crate::chain::deciders::Deciders;
use crate::chain::friends::Friends;
use crate::chain::membership::members::Members;
use crate::chain::money::ledger::Ledger;
use crate::chain::view::RunView;
use crate::config::RunConfig;
use crate::types::*;

/// A hand-over begins if it would replace more than one in this many parts of the signers' weight. This is half of what
/// stops statements, so the others can usually sign it without the leavers.
const REPLACED_PARTS: u128 = 6;
/// The members that stay must have more than one in this many parts of the weight, counting all who have just left.
/// Otherwise a small member would get the sponsors' money by staying longest.
const HEIRS_PARTS: u64 = 5;

/// Returns the ledger that a hand-over after `round` describes: it lacks convictions that may not be final.
pub fn stated_ledger(config: &RunConfig, ledger: &Ledger, round: Round) -> Ledger {
    // A dispute may begin `verdict_rounds` after the false work, and lasts as long again.
    let dispute = config.verification.verdict_rounds.saturating_mul(2).saturating_add(1);
    let age = dispute.saturating_add(config.membership.finality_rounds);
    ledger.with_convictions_up_to(Round(round.0.saturating_sub(age)))
}

/// Returns the friends, if this branch makes hand-overs.
fn handing_over(deciders: Deciders<'_>) -> Option<&Friends> {
    deciders
        .authority
        .friends()
        .filter(|friends| friends.contested().is_none())
}

/// Whether the active friends, without those in `leaving`, have enough weight to take over. A caretaker needs none.
pub(crate) fn has_heirs(deciders: Deciders<'_>, leaving: &[PeerId]) -> bool {
    let (run, friends) = (deciders.run, deciders.authority.friends());
    let all = friends.map_or_else(Vec::new, |friends| friends.weights_among(run, |_| true));
    let stays = |id: &PeerId| run.members.is_active(id) && !leaving.contains(id);
    let heirs: u64 = all.iter().filter(|(id, _)| stays(id)).map(|(_, weight)| weight).sum();
    HEIRS_PARTS * heirs > all.iter().map(|(_, weight)| weight).sum()
        || (run.has_nominal_votes() && run.votes.weights().iter().any(|(id, _)| stays(id)))
}

/// Whether one of these signers has left, and the living members cannot sign a statement alone.
fn is_deserted(members: &Members, signers: &[Signer], is_alive: impl Fn(&PeerId) -> bool) -> bool {
    signers.iter().any(|signer| members.has_left(&signer.member))
        && !has_quorum(signers, |id| members.is_active(id) && is_alive(id))
}

/// Whether one of these signers has left, and a hand-over would replace much of their weight.
fn is_thinned(members: &Members, signers: &[Signer]) -> bool {
    let is_replaced = |id: &PeerId| {
        members
            .get(id)
            .is_none_or(|member| member.has_left() || member.is_banned())
    };
    signers.iter().any(|signer| members.has_left(&signer.member))
        && REPLACED_PARTS * weight_of(signers, is_replaced) > weight_of(signers, |_| true)
}

impl Statements {
    /// Returns the signers after a hand-over, if one is due.
    pub(super) fn due_heirs(&self, deciders: Deciders<'_>) -> Option<Vec<Signer>> {
        let (run, friends) = (deciders.run, handing_over(deciders)?);
        // Signatures of an open statement may be known already. A contract that is shown them must be able to go on.
        if self.is_settled(run) || self.signable(run).is_some() {
            return None;
        }
        let is_active = |id: &PeerId| run.members.is_active(id);
        let is_deserted = self.lists().any(|signers| is_deserted(run.members, signers, |_| true));
        let is_due = is_deserted || self.lists().any(|signers| is_thinned(run.members, signers));
        if !is_due || !has_heirs(deciders, &[]) {
            return None;
        }
        let heirs = as_signers(run.ledger, &friends.weights_among(run, |member| !member.has_left()));
        // Signers that can go on are not replaced by others that cannot.
        if !is_deserted && !has_quorum(&heirs, is_active) {
            return None;
        }
        // Half of the weight can never sign. Liars cannot cause this case: more than a third must have left for it.
        let can_sign = 2 * weight_of(&heirs, is_active) > weight_of(&heirs, |_| true);
        Some(if can_sign { heirs } else { deciders.signers() })
    }

    /// Whether the members in `leaving` must stay for a hand-over, because the others could not decide the next record
    /// without them, or could not sign statements.
    pub(crate) fn needs_leavers(
        &self,
        deciders: Deciders<'_>,
        leaving: &[PeerId],
        is_alive: impl Fn(&PeerId) -> bool,
    ) -> bool {
        if leaving.is_empty() || handing_over(deciders).is_none() {
            return false;
        }
        let members = deciders.run.members;
        let tips = |signers: &[Signer], is_here: &dyn Fn(&PeerId) -> bool| {
            has_quorum(signers, is_here) && !has_quorum(signers, |id| is_here(id) && !leaving.contains(id))
        };
        // Silent members may be gone or not. Signers that have left may still wait for their own hand-over.
        let needs = |signers: &[Signer]| {
            tips(signers, &|id| members.is_active(id) && is_alive(id))
                || tips(signers, &|id| members.is_active(id))
                || tips(signers, &|id| members.is_active(id) || members.has_left(id))
        };
        (needs(&deciders.signers()) || self.lists().any(needs)) && has_heirs(deciders, leaving)
    }

    /// Whether statements would stop if signers that have left did not see the open one through, and they can sign it
    /// soon: now, or after the short rounds at the run's end.
    pub(crate) fn is_urgent(&self, deciders: Deciders<'_>, is_alive: impl Fn(&PeerId) -> bool) -> bool {
        let run = deciders.run;
        handing_over(deciders).is_some()
            && (self.signable(run).is_some() || self.is_settled(run))
            && self.lists().any(|signers| is_deserted(run.members, signers, &is_alive))
    }

    /// Whether the open statement would give the contracts to friends with little of the work, because the signer `me` was away when
    /// it opened. Hand-overs are at the signers' own request.
    pub(crate) fn would_dispossess(&self, run: RunView<'_>, me: &PeerId) -> bool {
        let Some(open) = self
            .signable(run)
            .filter(|open| !open.is_hand_over && !run.has_validators)
        else {
            return false;
        };
        let tokens = |signer: &Signer| run.ledger.get(&signer.member).map_or(0, |one| u128::from(one.tokens));
        let is_named = |id: &PeerId| open.next_voters.iter().any(|signer| signer.member == *id);
        let named: u128 = open.next_voters.iter().map(tokens).sum();
        let dropped = self.voters.iter().filter(|signer| !is_named(&signer.member));
        let is_minority = 3 * weight_of(&self.voters, is_named) < weight_of(&self.voters, |_| true);
        !is_named(me) && is_minority && 2 * named < dropped.map(tokens).sum()
    }
}
