//! The members that have points, but have missed the run's end. A validator serves on for them, because they need the last
//! records for their final points and for the model.

use std::time::Duration;

use rkyv::{Archive, Deserialize, Serialize};

use crate::chain::ChainState;
use crate::config::RunConfig;
use crate::store::{Store, StoreError};
use crate::types::PeerId;
use crate::wire::Canonical;

/// The name of the wait in the store. A restart continues it.
const WAIT: &str = "latecomers";

/// The latecomers for which a validator serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Awaited {
    pub members: usize,
    /// The validator stops at this time at the latest, in seconds since 1970.
    pub until: u64,
}

#[derive(Archive, Serialize, Deserialize, Default)]
struct Wait {
    /// The time at which this peer had the end, in seconds since 1970.
    since: u64,
    missing: Vec<PeerId>,
}

pub(super) struct Latecomers {
    longest: Duration,
    /// `None` until the run has ended.
    wait: Option<Wait>,
}

impl Latecomers {
    /// A peer that has the end at its start cannot know who else has it, unless it has stored that.
    pub fn open(store: &Store, longest: Duration, has_ended: bool) -> Result<Self, StoreError> {
        let stored = store
            .meta_get(WAIT)?
            .and_then(|bytes| Wait::from_canonical(&bytes).ok());
        let wait = has_ended.then(|| stored.unwrap_or_default());
        Ok(Self { longest, wait })
    }

    /// Begins to wait for these members at the time `now`, unless the wait has begun.
    pub fn begin(&mut self, store: &Store, now: u64, members: impl FnOnce() -> Vec<PeerId>) -> Result<(), StoreError> {
        if self.wait.is_some() {
            return Ok(());
        }
        let wait = self.wait.insert(Wait {
            since: now,
            missing: members(),
        });
        store.meta_put(WAIT, &wait.to_canonical())
    }

    /// Notes that a peer has the last record. Returns whether this one has waited for it.
    pub fn strike(&mut self, store: &Store, id: PeerId) -> Result<bool, StoreError> {
        let Some(wait) = self.wait.as_mut().filter(|wait| wait.missing.contains(&id)) else {
            return Ok(false);
        };
        wait.missing.retain(|other| *other != id);
        store.meta_put(WAIT, &wait.to_canonical()).map(|()| true)
    }

    pub fn awaited(&self, now: u64) -> Option<Awaited> {
        let wait = self.wait.as_ref().filter(|_| !self.longest.is_zero())?;
        let (members, until) = (wait.missing.len(), wait.since.saturating_add(self.longest.as_secs()));
        (members > 0 && now < until).then_some(Awaited { members, until })
    }
}

/// Returns the other members with final points, apart from those that the run has removed.
pub(super) fn entitled(chain: &ChainState, config: &RunConfig, me: PeerId) -> Vec<PeerId> {
    let settings = chain.typed_settings(config);
    let is_removed = |id: &PeerId| {
        settings.steering.barred.contains(id) || chain.member(id).is_some_and(|member| member.is_banned())
    };
    let paid = chain.ledger.accounts().filter(|account| account.final_points() > 0);
    paid.map(|account| account.id)
        .filter(|id| *id != me && !is_removed(id))
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_wait_outlasts_a_restart_and_ends_with_the_last_member_or_its_time() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let open = |secs, has_ended| Latecomers::open(&store, Duration::from_secs(secs), has_ended).unwrap();
        let [one, other, stranger] = [1, 2, 3].map(|byte| PeerId([byte; 32]));

        let mut without_list = open(60, true);
        without_list.begin(&store, 1000, || vec![one]).unwrap();
        assert_eq!(without_list.awaited(1000), None);

        let mut first = open(60, false);
        first.begin(&store, 1000, || vec![one, other]).unwrap();
        assert!(first.strike(&store, one).unwrap() && !first.strike(&store, stranger).unwrap());

        let mut restarted = open(60, true);
        restarted.begin(&store, 1050, || vec![one, other]).unwrap();
        let (members, until) = (1, 1060);
        assert_eq!(restarted.awaited(1059), Some(Awaited { members, until }));
        assert_eq!((restarted.awaited(1060), open(0, true).awaited(999)), (None, None));
        restarted.strike(&store, other).unwrap();
        assert_eq!(restarted.awaited(1059), None);
    }
}
