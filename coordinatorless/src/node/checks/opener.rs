//! Fetches the *opening* of an audited member: its accumulators before and after the round and, if the round sums by
//! slice, its contribution. Whatever arrives is kept, so the next request continues where the last one ended.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;
use tokio::sync::watch;

use super::retry::opening_timeout;
use crate::chain::audits::AuditTask;
use crate::chain::trace_proof::OpeningWindow;
use crate::config::scale::Slicing;
use crate::net::{Net, keeps_pace};
use crate::node::context::{Context, on_disk};
use crate::node::exchange::fetch::transfer_timeout;
use crate::node::slices::pieces::Pieces;
use crate::node::trainer::{AccumulatorOpening, AccumulatorShape, leaf_ranges};
use crate::store::Store;
use crate::types::*;

/// Time limit for the last request for accumulators. It begins when the auditor can wait no longer, because only a few
/// more records can contain its verdict.
const FINAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The opening that an auditor asks for.
pub(super) struct Asked {
    pub task: AuditTask,
    /// Peers that may have the accumulators.
    pub providers: Vec<PeerId>,
    pub window: OpeningWindow,
}

/// The member's answer.
pub(super) struct Opened {
    pub accumulators: AccumulatorOpening,
    /// Its contribution, if the round sums by slice. No other peer holds all of it then, so the member must show it too.
    pub pieces: Option<Vec<Bytes>>,
}

/// Why a request has not brought the whole opening.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Unopened {
    /// It kept arriving until the request's time was over.
    Slow,
    /// Nothing arrived, or only drops.
    Silent,
}

/// Returns how long one request for an accumulator may take.
pub(super) fn request_time(net: &Net, task: &AuditTask) -> Duration {
    opening_timeout(net.members().len()) * if task.draw > 0 { 4 } else { 1 }
}

/// Asks a member to open its accumulators.
pub(super) struct Opener {
    net: Net,
    pieces: Pieces,
    store: Arc<Store>,
    slicing: Option<Slicing>,
    /// The root hash of an accumulator of zeros.
    zero: Hash,
    shape: AccumulatorShape,
    /// Whether auditors can check single leaves (parts of 16 KiB) of an accumulator.
    by_leaf: bool,
    /// The last decided round.
    decided: watch::Receiver<Round>,
}

impl Opener {
    pub fn new(context: &Context, slicing: Option<Slicing>, decided: watch::Receiver<Round>) -> Self {
        Self {
            net: context.net.clone(),
            pieces: context.pieces.clone(),
            store: context.store.clone(),
            slicing,
            zero: context.config.run.verification.accumulator_zero,
            shape: context.config.accumulator_shape(),
            by_leaf: context.config.opens_leaves,
            decided,
        }
    }

    /// Asks the member once to open its accumulators, after a pause.
    pub async fn open(self, asked: &Asked, pause: Duration) -> Result<Opened, Unopened> {
        let (before, began) = (self.held(&asked.task).await, Instant::now());
        if let Some(opened) = self.ask_in_window(asked, pause).await {
            return Ok(opened);
        }
        let time = began.elapsed().saturating_sub(pause);
        match keeps_pace(self.held(&asked.task).await.saturating_sub(before), time) {
            true => Err(Unopened::Slow),
            false => Err(Unopened::Silent),
        }
    }

    /// Returns how many bytes of the opening this peer has.
    async fn held(&self, task: &AuditTask) -> u64 {
        let commit = &task.contribution.commit;
        let mut blobs = vec![commit.accumulator_before, commit.accumulator_after];
        if let Some(slicing) = self.slicing {
            blobs.extend(self.pieces.listed(commit, slicing).await.unwrap_or_default());
        }
        let each = blobs.into_iter().map(|hash| self.net.held(hash));
        join_all(each).await.into_iter().sum()
    }

    /// When the record of round `asked.window.end` is decided, the pause ends, and the member has only
    /// [`FINAL_TIMEOUT`] left.
    async fn ask_in_window(&self, asked: &Asked, pause: Duration) -> Option<Opened> {
        let end = asked.window.end;
        if *self.decided.borrow() >= end {
            return self.ask(asked).await;
        }
        let (mut pausing, mut asking) = (self.decided.clone(), self.decided.clone());
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            _ = pausing.wait_for(|round| *round >= end) => {}
        }
        let over = async {
            let _ = asking.wait_for(|round| *round >= end).await;
            tokio::time::sleep(FINAL_TIMEOUT).await;
        };
        tokio::select! {
            opened = self.ask(asked) => opened,
            () = over => None,
        }
    }

    async fn ask(&self, asked: &Asked) -> Option<Opened> {
        let timeout = request_time(&self.net, &asked.task);
        let accumulators = self.accumulators(asked, timeout).await?;
        let pieces = match self.slicing {
            Some(slicing) => Some(self.contribution(asked, slicing, timeout).await?),
            None => None,
        };
        Some(Opened { accumulators, pieces })
    }

    /// Fetches the pieces of the audited contribution. They may take `timeout` longer than on a slow line.
    async fn contribution(&self, asked: &Asked, slicing: Slicing, timeout: Duration) -> Option<Vec<Bytes>> {
        let (one, store) = (&asked.task.contribution, self.store.clone());
        let round = one.commit.slot.round;
        let decided = on_disk(move || store.record(round)).await.ok()??;
        let pieces = self.pieces.whole(one, slicing, &decided.record, &asked.providers);
        let timeout = timeout + transfer_timeout(one.commit.len);
        tokio::time::timeout(timeout, pieces).await.ok()?
    }

    async fn accumulators(&self, asked: &Asked, timeout: Duration) -> Option<AccumulatorOpening> {
        let commit = &asked.task.contribution.commit;
        let leaves = self.shape.opened_leaves(&asked.task.leaf_seed).filter(|_| self.by_leaf);
        let ranges = leaves.map(|leaves| leaf_ranges(&leaves, self.shape.bytes()));
        let fetch = |root| self.fetch(root, ranges.as_deref(), &asked.providers, timeout);
        // A cheat hides the later accumulator. The earlier one comes second, so that its bytes do not pass for progress.
        let after = fetch(commit.accumulator_after).await?;
        let before = fetch(commit.accumulator_before).await?;
        Some(match ranges {
            Some(_) => AccumulatorOpening::Leaves(before, after),
            None => AccumulatorOpening::Whole(before, after),
        })
    }

    /// Fetches one accumulator. Without `ranges`, fetches all of it, unless it is too long. With `ranges`, fetches only
    /// these chunks and the hashes that prove them, and the accumulator must have exactly the run's length.
    async fn fetch(
        &self,
        root: Hash,
        ranges: Option<&[Range<u64>]>,
        providers: &[PeerId],
        timeout: Duration,
    ) -> Option<Bytes> {
        let net = &self.net;
        if root == self.zero {
            // An accumulator of zeros need not be sent, since the trainer knows its length.
            return Some(Bytes::new());
        }
        if let Some(ranges) = ranges {
            let proof = net.fetch_ranges(root, self.shape.bytes(), ranges, providers, timeout);
            return proof.await.ok();
        }
        if !net.has(root).await {
            let fetched = net.fetch(root, self.shape.bytes(), providers.to_vec(), timeout);
            fetched.await.ok()?;
        }
        net.get(root).await.ok()?
    }
}
