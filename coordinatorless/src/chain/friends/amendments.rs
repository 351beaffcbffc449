//! Amendments among friends (R32). The voters decide alone. So a minority that goes on alone may change only the training, and waits
//! that count rounds give absent members time to return.

use super::Friends;
use crate::chain::steering::amendments::Amendment;
use crate::chain::view::RunView;
use crate::config::steering::keys;
use crate::config::{RunConfig, TypedSettings};
use crate::types::*;

/// Seconds of a pause after which more than half of the weight is enough.
const PAUSE_PATIENCE: u64 = 7 * 24 * 3600;
/// Seconds after which a minority may pause and end its branch.
const ORPHAN_SECS: u64 = 24 * 3600;

impl Friends {
    /// The share of the votes that the ballots for an amendment must exceed, as numerator and denominator.
    pub(in crate::chain) fn majority(run: RunView<'_>) -> (u64, u64) {
        let patience = PAUSE_PATIENCE / run.config.rewards.nominal_round_secs;
        match run.idle_after() {
            Some(since) if run.agreed.round.0.saturating_sub(since.0) >= patience => (1, 2),
            _ => (2, 3),
        }
    }

    /// Refuses an amendment that needs validators, or that a minority must not pass while it goes on alone. `amended` are the
    /// settings that it would give.
    pub(in crate::chain) fn check_amendment(
        &self,
        run: RunView<'_>,
        amendment: &Amendment,
        amended: &TypedSettings,
    ) -> Result<(), String> {
        if amendment.sets(keys::VALIDATORS) || amendment.sets(keys::AUDIT_STEPS) {
            return Err("this run was created without validators, so only a successor can have some: murmur new RUN --continue DIR".to_owned());
        }
        // A migrated run has its guest list by a stored `open = true`, so `false` would admit everybody.
        if amendment.sets(keys::OPEN) {
            return Err("a run needs validators to open or close, and no amendment can give this run any. To admit strangers, stop the peer, and create a successor with `murmur new RUN --continue DIR --open`".to_owned());
        }
        let Some(contested) = &self.contested else {
            return Ok(());
        };
        let orphaned = orphaned_in(run.config, contested.since);
        if outlasts_minority(amendment, &run.settings(), amended, orphaned <= run.next_round()) {
            return Err(format!(
                "while a minority goes on alone, it can change training, but cannot pause or end the run before round {orphaned}, or change its members, stewards or audits"
            ));
        }
        Ok(())
    }
}

/// Whether a majority that returns could not undo an amendment, or would be at the mercy of its authors. A minority
/// that goes on alone has all the weight of its branch, so it must not pass such an amendment. It may pause and end the run
/// if it `may_finish`.
fn outlasts_minority(amendment: &Amendment, before: &TypedSettings, after: &TypedSettings, may_finish: bool) -> bool {
    let ends_sooner = !may_finish && after.end_tokens.unwrap_or(u64::MAX) < before.end_tokens.unwrap_or(u64::MAX);
    let (mut old, new) = (before.steering.clone(), &after.steering);
    old.paused = new.paused && (old.paused || may_finish);
    amendment.needs_votes_by_hand() || ends_sooner || old != *new
}

/// The first round in which a minority that has gone on alone `since` a round may pause or end the run: after a day, or after as many
/// rounds as the run had before, if that is sooner. The majority always has twice the time in which its own branch becomes final.
fn orphaned_in(first: &RunConfig, since: Round) -> Round {
    let day = ORPHAN_SECS.div_ceil(first.rewards.nominal_round_secs);
    let wait = day.min(since.0).max(2 * first.membership.finality_rounds);
    Round(since.0.saturating_add(wait))
}
