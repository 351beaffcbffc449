//! A cache of chain states for peers in one process. A thousand simulated peers check the same record once, and share
//! the state after it. Real peers do not use it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use crate::chain::state::ChainState;
use crate::chain::violation::RuleViolation;
use crate::config::RunConfig;
use crate::notice::Notice;
use crate::types::*;
use crate::wire::Scheme;

/// Maximum number of results kept. A run needs one for each round and branch (separate continuation of the run after a
/// split).
const REMEMBERED: usize = 128;

/// The state after a record, with notices for users.
pub type NextState = (Arc<ChainState>, Vec<Notice>);
/// The key of a result: the branch and the last record of the state before, which together determine that state, then
/// the record that was applied to it.
type Key = (Branch, Hash, Hash);

/// The states and results that all peers of one process share.
#[derive(Default)]
pub struct StateCache {
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    results: BTreeMap<Key, Result<NextState, RuleViolation>>,
    order: std::collections::VecDeque<Key>,
    states: BTreeMap<(Branch, Hash), Arc<ChainState>>,
}

impl StateCache {
    /// Returns the result of [`ChainState::apply`] for a record with this hash.
    ///
    /// # Errors
    /// Those of [`ChainState::apply`].
    pub fn apply(
        &self,
        base: &ChainState,
        config: &RunConfig,
        record: &Record,
        hash: Hash,
        scheme: Scheme,
    ) -> Result<NextState, RuleViolation> {
        let key = (base.agreed.branch, base.agreed.record, hash);
        if let Some(known) = self.known().results.get(&key) {
            return known.clone();
        }
        let result = base
            .apply(config, record, scheme)
            .map(|(next, notices)| (Arc::new(next), notices));
        let mut known = self.known();
        known.results.insert(key, result.clone());
        known.order.push_back(key);
        if known.order.len() > REMEMBERED
            && let Some(oldest) = known.order.pop_front()
        {
            known.results.remove(&oldest);
        }
        result
    }

    /// Returns one shared copy of `state` to all peers that are in this state, to save memory.
    pub fn share(&self, state: &ChainState) -> Arc<ChainState> {
        let mut known = self.known();
        if known.states.len() > REMEMBERED {
            known.states.clear();
        }
        let key = (state.agreed.branch, state.agreed.record);
        let shared = known.states.entry(key).or_insert_with(|| Arc::new(state.clone()));
        if **shared == *state {
            shared.clone()
        } else {
            Arc::new(state.clone())
        }
    }

    /// Locks the cache. A lock that is poisoned by a panic is no problem, because the maps stay intact.
    fn known(&self) -> std::sync::MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
