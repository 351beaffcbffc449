//! The actions that [`Spread`](super::Spread) asks of its driver.

use std::collections::BTreeMap;

use super::note::{Kind, Note, Tag};
use crate::types::{Hash, PeerId};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Send a note to a neighbour.
    Send(PeerId, Note),
    /// Fetch a shard from this peer, in place of any running fetch of the shard. Then call `on_pulled`.
    Pull { shard: Hash, from: PeerId },
    /// Stop fetching a shard.
    Cancel(Hash),
    /// The wait for a blob has ended.
    Ended(Hash, Outcome),
}

/// How the wait for a blob ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// All shards have arrived.
    Arrived,
    /// The blob does not spread. If the driver needs it, the driver fetches it from its holders.
    Direct,
}

/// Collects actions, and joins all entries for one neighbour in one note.
#[derive(Default)]
pub(super) struct Outbox {
    actions: Vec<Action>,
    notes: BTreeMap<PeerId, Note>,
}

impl Outbox {
    pub fn push(&mut self, action: Action) {
        self.actions.push(action);
    }

    pub fn tell(&mut self, to: PeerId, kind: Kind, tag: Tag, is_needed: bool) {
        if is_needed {
            self.notes.entry(to).or_default().0.push((kind, tag));
        }
    }

    /// Sends a summary, which is a note of its own.
    pub fn summarize(&mut self, to: PeerId, entries: impl Iterator<Item = (Kind, Tag)>) {
        let earlier = self.notes.remove(&to);
        let summary = Note(std::iter::once((Kind::Summary, 0)).chain(entries).collect());
        let notes = earlier.into_iter().chain([summary]);
        self.actions.extend(notes.map(|note| Action::Send(to, note)));
    }

    pub fn take(&mut self) -> Vec<Action> {
        let notes = std::mem::take(&mut self.notes).into_iter();
        self.actions.extend(notes.map(|(to, note)| Action::Send(to, note)));
        std::mem::take(&mut self.actions)
    }
}
