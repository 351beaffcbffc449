//! Waivers: a stranger with a recent match of a drawn audit needs no entry test (R38).
//!
//! A match shows that the key's machine has trained a round of that size. So the key returns from a break with a plain request to
//! join, and gets a quarter more than its largest matched round at once.
//!
//! **Waivers are rationed**, because a match does not show that the machine is still free. One card could earn matches under a
//! hundred keys in turn, and return with all of them. So the holders together get at most half as many batches as the members
//! that are no newcomers deliver, though [`FEW`] keys always have room. Holders that use their waiver keep it, and the next in line are the keys
//! with the most work, which is not spread over many keys. All others take the test.
//!
//! A key loses its claim until its next match if it fails an audit while it is online, or misses one without an excuse.

use std::cmp::Reverse;

use super::{Strangers, is_seasoned};
use crate::chain::by_id::ById;
use crate::chain::membership::scale::next_quota;
use crate::chain::view::RunView;
use crate::types::*;

/// A match is recent for so many days of rounds with their planned length. That is still a day if rounds end thirty times sooner.
const RECENT_DAYS: u64 = 30;
const DAY_SECS: u64 = 24 * 3600;
/// So many keys get waivers however small the run is. With more, one card could outwork a lone founder's audits.
const FEW: usize = 4;

impl Strangers {
    /// Whether a member has a waiver, or another key would get one by joining.
    pub(super) fn is_waived(&self, run: RunView<'_>, id: &PeerId) -> bool {
        match run.members.is_active(id) {
            true => self.waived.of(id) > 0,
            false => self.has_recent_match(run, id) && self.ration(run, run.members.active().chain([*id])).of(id) > 0,
        }
    }

    fn has_recent_match(&self, run: RunView<'_>, id: &PeerId) -> bool {
        self.recent_until.of(id) > run.agreed.round.0 && run.ledger.get(id).is_some_and(|account| account.proofs > 0)
    }

    /// Returns those of the `keys` that get a waiver, each with its tokens.
    fn ration(&self, run: RunView<'_>, keys: impl Iterator<Item = PeerId>) -> ById<u64> {
        let (settings, batch, now) = (run.settings(), run.batch_tokens(), run.agreed.round);
        let most = settings.membership.largest_quota(&settings.scale);
        let claim = |id: PeerId| {
            let tokens = next_quota(run.members.confirmed_tokens(&id) / batch).min(most) * batch;
            let delivered = run.members.get(&id).and_then(|one| one.lately(now)).unwrap_or(0);
            let has_result = self.tested.of(&id) > 0;
            let work = run.ledger.get(&id).map_or(0, |account| account.tokens);
            ((has_result, delivered < tokens / 2, Reverse(work)), id, tokens)
        };
        let claimants = keys.filter(|id| self.has_recent_match(run, id) && !is_seasoned(run, id));
        let mut claims: Vec<_> = claimants.map(claim).collect();
        claims.sort_unstable();
        let is_settled = |id: &PeerId| !run.members.is_stranger(id) || is_seasoned(run, id);
        let settled = run.members.working(now).filter(|(one, _)| is_settled(&one.id));
        let (room, mut total) = (settled.map(|(_, tokens)| tokens / batch).sum::<u64>() / 2, 0);
        let fitting = claims.into_iter().enumerate().map_while(|(at, (_, id, tokens))| {
            total += tokens / batch;
            (at < FEW || total <= room).then_some((id, tokens))
        });
        fitting.collect()
    }

    /// Grants the waivers of the next round, and drops the claims that have expired. Nothing changes while nobody trains.
    pub(in crate::chain) fn grant_waivers(&mut self, run: RunView<'_>) {
        if !run.has_validators || run.is_idle() {
            return;
        }
        self.waived = self.ration(run, run.members.active());
        let recent = self
            .recent_until
            .iter()
            .filter(|(id, _)| self.has_recent_match(run, id));
        self.recent_until = recent.collect();
    }

    /// Notes that an audit has matched a member's work of this round.
    pub(in crate::chain) fn renew_claim(&mut self, run: RunView<'_>, id: PeerId, round: Round) {
        if run.members.is_stranger(&id) {
            let rounds = (RECENT_DAYS * DAY_SECS).div_ceil(run.config.rewards.nominal_round_secs);
            self.recent_until.insert(id, round.0 + rounds);
        }
    }
}
