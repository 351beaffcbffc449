//! The rules for signers in a run without an electorate: one of protocol 18 or older, or with `absence_secs = 0` (R30).
//!
//! The voters of a hand-over have the weights of their recent work. Only those who signed a request to leave are left out, so liars gain
//! no seat by cutting others off for a few rounds. Absent members are left out only if they would have half. Members with at most a
//! fifth of the weight get no hand-over.

use super::statements::{Signer, has_quorum, weight_of};
use crate::chain::state::ChainState;
use crate::config::RunConfig;
use crate::types::*;

impl ChainState {
    /// Returns the signers after a due hand-over in a run without an electorate.
    pub(super) fn heirs_among_present(&self, config: &RunConfig) -> Option<Vec<Signer>> {
        let lists = || self.agreed.statements.lists();
        let is_deserted = lists().any(|signers| self.is_deserted(signers, |_| true));
        let is_due = is_deserted || lists().any(|signers| self.is_thinned(signers));
        if !is_due || !self.has_heirs(config, &[]) {
            return None;
        }
        let mut heirs = self.as_signers(&self.weights_among(config, |member| !member.has_left()));
        // Signers that can go on are not replaced by others that cannot.
        if !is_deserted && !has_quorum(&heirs, |id| self.is_active(id)) {
            return None;
        }
        // Half of the weight can never sign. Liars cannot cause this case: more than a third must have left for it.
        if 2 * weight_of(&heirs, |id| self.is_active(id)) <= weight_of(&heirs, |_| true) {
            heirs = self.signers(config);
        }
        Some(heirs)
    }

    /// Whether the open statement would give the contracts to members with little of the work, because the signer `me` was away when
    /// it opened. That cannot happen with an electorate. Hand-overs are at the signers' own request.
    pub(crate) fn would_dispossess(&self, config: &RunConfig, me: &PeerId) -> bool {
        let statements = &self.agreed.statements;
        let Some(open) = self.signable_statement(config) else {
            return false;
        };
        if self.has_electorate() || statements.is_handing_over() {
            return false;
        }
        let tokens = |signer: &Signer| self.ledger.get(&signer.member).map_or(0, |one| u128::from(one.tokens));
        let is_named = |id: &PeerId| open.next_voters.iter().any(|signer| signer.member == *id);
        let named: u128 = open.next_voters.iter().map(tokens).sum();
        let dropped = statements.voters.iter().filter(|signer| !is_named(&signer.member));
        let is_minority = 3 * weight_of(&statements.voters, is_named) < weight_of(&statements.voters, |_| true);
        !is_named(me) && is_minority && 2 * named < dropped.map(tokens).sum()
    }

    /// Whether the open statement is accepted if the members for which `signs` holds sign it too.
    pub(crate) fn would_accept(&self, signs: impl Fn(&PeerId) -> bool) -> bool {
        let statements = &self.agreed.statements;
        has_quorum(&statements.voters, |id| signs(id) || statements.has_signed(id))
    }
}
