//! Connects [`Spread`] to the links and the blob store.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::net::Net;
use crate::spread::{Action, MAX_SHARD, Note, Spread};
use crate::types::*;

/// This peer's [`Spread`], for the driver and its tasks. All pulls end when the last clone is dropped.
#[derive(Clone)]
pub(in crate::node) struct Spreading(Arc<Shared>);

struct Shared {
    net: Net,
    began: Instant,
    state: Mutex<Progress>,
}

struct Progress {
    spread: Spread,
    /// The provider and the task of each running pull.
    pulls: HashMap<Hash, (PeerId, AbortOnDropHandle<()>)>,
    /// One channel for each blob that tasks wait for. It closes when the wait ends.
    waits: HashMap<Hash, watch::Sender<()>>,
}

impl Spreading {
    pub fn new(net: Net) -> Self {
        let state = Mutex::new(Progress {
            spread: Spread::new(net.id(), rand::random()),
            pulls: HashMap::new(),
            waits: HashMap::new(),
        });
        let began = Instant::now();
        Self(Arc::new(Shared { net, began, state }))
    }

    /// Calls the [`Spread`] with the time, and carries out its actions.
    pub fn call<T>(&self, call: impl FnOnce(&mut Spread, Micros) -> T) -> T {
        self.change(|state, now| call(&mut state.spread, now))
    }

    /// Takes a frame from a link. Returns whether it is a note.
    pub fn hear(&self, from: PeerId, frame: &[u8]) -> bool {
        let note = Note::from_frame(frame);
        note.map(|note| self.call(|spread, now| spread.on_note(now, from, &note)))
            .is_some()
    }

    /// Waits until the neighbours have delivered a contribution, or until it is clear that they will not. The caller then
    /// fetches whatever the store lacks.
    pub async fn gather(&self, author: PeerId, commit: &Commit, holders: &[PeerId]) {
        if !self.call(|spread, _| spread.spreads(commit)) {
            return;
        }
        for shard in &commit.shards {
            if self.0.net.has(*shard).await {
                let len = self.0.net.held(*shard).await;
                self.call(|spread, _| spread.hold(commit.slot.round, shard, len));
            }
        }
        let wait = self.change(|state, now| {
            let is_awaited = state.spread.want(now, author, commit, holders).is_none();
            is_awaited.then(|| state.waits.entry(commit.blob).or_default().subscribe())
        });
        if let Some(mut wait) = wait {
            let _closed = wait.changed().await;
        }
    }

    /// Does [`Spreading::gather`] for the contributions of a decided record. Its voters hold them (voting, R11).
    pub async fn gather_record(&self, decided: &CertifiedRecord) {
        let voters: Vec<PeerId> = decided.certificate.votes.iter().map(|(id, _)| *id).collect();
        let update = decided.record.update();
        let work = update.iter().filter(|one| !one.commit.is_empty());
        let each = work.map(|one| self.gather(one.member, &one.commit, &voters));
        futures::future::join_all(each).await;
    }

    fn change<T>(&self, change: impl FnOnce(&mut Progress, Micros) -> T) -> T {
        let mut state = self.0.state.lock().unwrap_or_else(PoisonError::into_inner);
        let now = u64::try_from(self.0.began.elapsed().as_micros()).unwrap_or(u64::MAX);
        let result = change(&mut state, now);
        for action in state.spread.actions(now) {
            match action {
                Action::Send(to, note) => self.0.net.send(to, note.to_frame().into()),
                Action::Pull { shard, from } => drop(state.pulls.insert(shard, (from, self.pull(shard, from)))),
                Action::Cancel(shard) => drop(state.pulls.remove(&shard)),
                Action::Ended(blob, _) => drop(state.waits.remove(&blob)),
            }
        }
        result
    }

    fn pull(&self, shard: Hash, from: PeerId) -> AbortOnDropHandle<()> {
        let (net, shared) = (self.0.net.clone(), Arc::downgrade(&self.0));
        AbortOnDropHandle::new(tokio::spawn(async move {
            let len = match net.fetch_steadily(shard, MAX_SHARD, &[from]).await {
                Ok(()) => Some(net.held(shard).await),
                Err(_) => None,
            };
            let Some(spreading) = shared.upgrade().map(Self) else {
                return;
            };
            spreading.change(|state, now| {
                if state.pulls.get(&shard).is_some_and(|(provider, _)| *provider == from) {
                    state.pulls.remove(&shard);
                }
                state.spread.on_pulled(now, &shard, from, len);
            });
        }))
    }
}
