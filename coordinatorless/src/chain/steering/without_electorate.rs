//! The rules for amendments in a run without an electorate: one of protocol 18 or older, or with `absence_secs = 0` (R32).
//!
//! The voters of such a run decide alone. So a minority that goes on alone may change only the training, and waits that count
//! rounds stand in for the lapse of absent members.

use super::amendments::Amendment;
use crate::chain::state::ChainState;
use crate::config::steering::keys;
use crate::config::{RunConfig, TypedSettings};
use crate::types::Round;

/// Seconds of a pause after which more than half of the weight is enough.
const PAUSE_PATIENCE: u64 = 7 * 24 * 3600;
/// Seconds after which a minority may pause and end its branch.
const ORPHAN_SECS: u64 = 24 * 3600;

/// Whether a majority that returns could not undo an amendment, or would be at the mercy of its authors. A minority
/// that goes on alone has all the weight of its branch, so it must not pass such an amendment. It may pause and end the run
/// if it `may_finish`.
fn outlasts_minority(amendment: &Amendment, before: &TypedSettings, after: &TypedSettings, may_finish: bool) -> bool {
    let ends_sooner = !may_finish && after.end_tokens.unwrap_or(u64::MAX) < before.end_tokens.unwrap_or(u64::MAX);
    let (mut old, new) = (before.steering.clone(), &after.steering);
    old.paused = new.paused && (old.paused || may_finish);
    amendment.needs_votes_by_hand() || amendment.sets(keys::PROTOCOL) || ends_sooner || old != *new
}

impl ChainState {
    /// Refuses an amendment that a minority must not pass while it goes on alone. `amended` are the settings that it would give.
    pub(super) fn check_minority_amendment(
        &self,
        first: &RunConfig,
        amendment: &Amendment,
        amended: &TypedSettings,
    ) -> Result<(), String> {
        let orphaned = self.orphaned_in(first);
        let may_finish = orphaned.is_some_and(|round| round <= self.agreed.round.next());
        let present = self.typed_settings(first);
        if self.agreed.contested.is_some() && outlasts_minority(amendment, &present, amended, may_finish) {
            let until = orphaned.map_or(String::new(), |round| format!(" before round {round}"));
            return Err(format!(
                "while a minority goes on alone, it can change training, but cannot pause or end the run{until}, or change its members, stewards, audits or protocol"
            ));
        }
        Ok(())
    }

    /// The first round in which a minority that goes on alone may pause or end the run: after a day, or after as many rounds
    /// as the run had before, if that is sooner. The majority always has twice the time in which its own branch becomes final.
    fn orphaned_in(&self, first: &RunConfig) -> Option<Round> {
        let since = self.agreed.contested.as_ref()?.since.0;
        let day = ORPHAN_SECS.div_ceil(first.rewards.nominal_round_secs);
        let wait = day.min(since).max(2 * first.membership.finality_rounds);
        self.rules(first)
            .orphans_finish()
            .then_some(Round(since.saturating_add(wait)))
    }

    /// Whether the run has been idle for so long that more than half of the votes pass an amendment.
    pub(super) fn is_long_idle(&self, first: &RunConfig) -> bool {
        let patience = PAUSE_PATIENCE / first.rewards.nominal_round_secs;
        self.idle_after(first)
            .is_some_and(|since| self.agreed.round.0.saturating_sub(since.0) >= patience)
    }
}
