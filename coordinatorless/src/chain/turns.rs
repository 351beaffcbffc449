//! Members take turns if a record has no room for the commits of all (assignment, R7).
//!
//! A member that waits for its turn has no batches. So it wastes no work, misses no round, and keeps its speed and its
//! accumulator. It still votes and audits.

use std::borrow::Cow;
use std::cmp::Reverse;

use super::ChainState;
use super::members::{Member, MemberStatus};
use crate::config::RunConfig;
use crate::types::*;

/// One place in this many is reserved for members that are new or have missed their last round. Keys cost nothing, so
/// these members get further places only if the others leave them.
const TRIAL_SHARE: usize = 8;
/// A contested branch becomes final only by two records in a row that count most of the former weight (R21). So the former
/// voters come first in two of this many rounds.
const FINALITY_PERIOD: u64 = 16;

impl ChainState {
    /// The members among which the next round's batches are shared, sorted by id. Those that have waited longest come
    /// first; the places of new members are drawn.
    pub(super) fn members_in_turn(&self, config: &RunConfig) -> Cow<'_, [Member]> {
        let (all, places) = (&self.agreed.members, self.max_commits(config));
        if !config.scales_records() || all.len() <= places {
            return Cow::Borrowed(all);
        }
        let delivers = |one: &&Member| one.missed_rounds == 0 && (one.joined == Round(0) || !one.work.is_empty());
        let active = all.iter().filter(|one| one.status == MemberStatus::Active);
        let (mut chosen, mut on_trial): (Vec<&Member>, Vec<&Member>) = active.partition(delivers);
        let lot = |one: &Member| Hash::of(&[self.agreed.seed, one.id.0].concat());
        let last_turn = |one: &Member| one.work.last().map(|(round, _)| *round);
        chosen.sort_by_cached_key(|one| (Reverse(self.finality_weight(&one.id)), last_turn(one), lot(one)));
        on_trial.sort_by_cached_key(|one| lot(one));
        let (active, reserved) = (chosen.len() + on_trial.len(), places.div_ceil(TRIAL_SHARE));
        // Where the reserved places would give more turns than the others have, both groups share alike.
        let trials = reserved.min((on_trial.len() * places).div_ceil(active.max(1)));
        chosen.truncate(places - trials.min(on_trial.len()));
        chosen.extend(on_trial);
        chosen.truncate(places);
        chosen.sort_by_key(|one| one.id);
        chosen.into_iter().cloned().collect()
    }

    /// A member's weight before the contested time, if the next round should make the branch final; otherwise 0.
    fn finality_weight(&self, id: &PeerId) -> u64 {
        let is_due = self.agreed.round.0 % FINALITY_PERIOD < 2;
        let contested = self.agreed.contested.iter().filter(|_| is_due);
        let mut weights = contested.flat_map(|contested| &contested.weights);
        weights.find(|(voter, _)| voter == id).map_or(0, |(_, weight)| *weight)
    }
}
