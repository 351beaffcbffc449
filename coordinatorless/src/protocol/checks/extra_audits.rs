//! Chooses a reliable voter's extra audits in an open run (R40), so that newcomers are proven before they leave and before the end.
//!
//! The voter audits each unproven member once, as soon as it has time. Its drawn audits go on meanwhile, so a member cannot tell
//! which of its later rounds are checked.

use std::collections::BTreeMap;

use crate::chain::ChainState;
use crate::chain::audits::{AuditableRound, Claim};
use crate::chain::ledger::REQUIRED_PROOFS;
use crate::chain::open::budget::capacity;
use crate::config::RunConfig;
use crate::types::*;

/// A voter takes on extra audits for up to so many of its rounds at once. Later ones would miss the time for traces.
const BURST_ROUNDS: u64 = 4;
/// The same when training stops. Idle rounds wait for audits, and no later round can prove a member.
const LAST_BURST_ROUNDS: u64 = 16;
/// In the long run, extra audits take this part of a voter's time. Drawn audits may take half, and its votes need training.
const TIME_SHARE: u64 = 4;

#[derive(Default)]
pub(crate) struct ExtraAudits {
    /// The tokens of the extra audits that this voter's time has not paid off yet.
    owed: u64,
    /// For each unproven member, the round of this voter's audit that may still prove it.
    pending: BTreeMap<PeerId, Round>,
}

impl ExtraAudits {
    /// Returns the members whose work in `auditable` the voter `me` audits besides those that it has `drawn`. `rank` orders
    /// equally urgent members in a way that they cannot foresee.
    pub fn choose<R: Ord>(
        &mut self,
        chain: &ChainState,
        config: &RunConfig,
        me: &PeerId,
        auditable: &AuditableRound,
        drawn: &[PeerId],
        mut rank: impl FnMut(&PeerId) -> R,
    ) -> Vec<PeerId> {
        let selection = chain.selection(config, auditable);
        // The member of an older round may be gone.
        if auditable.round != chain.agreed.round || !chain.has_open_rules() || !selection.is_reliable(me) {
            return Vec::new();
        }
        let proofs = |id: &PeerId| chain.ledger.get(id).map_or(0, |account| account.proofs);
        self.pending.retain(|_, round| chain.auditable(*round).is_some());
        self.pending.extend(drawn.iter().map(|id| (*id, auditable.round)));
        let is_wanted = |Claim { member, .. }: &&Claim| {
            proofs(member) < REQUIRED_PROOFS && !self.pending.contains_key(member) && selection.allows_extra(me, member)
        };
        let mut wanted: Vec<&Claim> = auditable.work.iter().filter(is_wanted).collect();
        wanted.sort_by_cached_key(|claim| (proofs(&claim.member), rank(&claim.member)));

        let round_tokens = chain.member(me).map_or(0, capacity);
        let burst = if chain.is_idle(config) {
            LAST_BURST_ROUNDS
        } else {
            BURST_ROUNDS
        };
        self.owed = self.owed.saturating_sub(round_tokens.div_ceil(TIME_SHARE));
        let mut chosen = Vec::new();
        for claim in wanted {
            if self.owed >= round_tokens.saturating_mul(burst) {
                break;
            }
            self.owed = self.owed.saturating_add(claim.tokens);
            self.pending.insert(claim.member, auditable.round);
            chosen.push(claim.member);
        }
        chosen
    }

    /// Notes that the audit of a member's round has ended without a verdict, so that another round may be audited.
    pub fn forget(&mut self, member: &PeerId, round: Round) {
        self.pending.retain(|id, at| (id, *at) != (member, round));
    }
}
