//! Carries out the protocol's jobs for sums by slice (R35, R37), one task for each.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, StreamExt};
use tokio::sync::{Semaphore, watch};

use super::pieces::{Lack, MAX_PARALLEL, Pieces};
use super::summer::{SumError, Summer};
use crate::chain::slices::Sum;
use crate::chain::sums::countersignatures::Opinion;
use crate::config::RunConfig;
use crate::config::scale::Slicing;
use crate::net::Net;
use crate::node::context::{Context, Next, on_disk};
use crate::node::exchange::spreading::Spreading;
use crate::protocol::slices::jobs::{Check, Done, Job, JobKey};
use crate::types::*;
use crate::wire::{Canonical, MAX_RECORD, Scheme};

/// The most sums that are computed at once. Each has its slice of all contributions in memory.
const MAX_SUMS: usize = 2;

/// The end of a job: its result if it has one, or a warning for the user.
pub(in crate::node) type JobOutcome = (JobKey, Result<Option<Done>, String>);

pub(in crate::node) struct Jobs {
    running: BTreeSet<JobKey>,
    /// The last decided round.
    decided: watch::Receiver<Round>,
    sums: Arc<Semaphore>,
    /// Audits have a place of their own, so that no round waits for them.
    checks: Arc<Semaphore>,
}

impl Jobs {
    pub fn new(decided: watch::Receiver<Round>) -> Self {
        Self {
            running: BTreeSet::new(),
            decided,
            sums: Arc::new(Semaphore::new(MAX_SUMS)),
            checks: Arc::new(Semaphore::new(1)),
        }
    }

    /// Starts a job, unless it is running. It ends with the record that makes its result useless.
    pub fn start(&mut self, context: &Context, job: Job) -> Option<Next<JobOutcome>> {
        let (slot, until, places) = match &job {
            Job::Fetch(one, _) => (one.commit.slot, one.commit.slot.round, &self.sums),
            Job::Sum(sum, _) => (sum.slot, sum.slot.round, &self.sums),
            // The round waits for a check that ends with it (R41).
            Job::Check(check) if check.until == check.signed.sum.slot.round => {
                (check.signed.sum.slot, check.until, &self.sums)
            }
            Job::Check(check) => (check.signed.sum.slot, check.until, &self.checks),
        };
        let (key, config) = (job.key(), context.config.run.clone());
        let worker = Worker {
            slicing: context
                .steering
                .charters()
                .of(slot.branch)
                .slicing(&config, slot.round)?,
            summer: context.summer.clone()?,
            pieces: context.pieces.clone(),
            spreading: context.spreading.clone(),
            net: context.net.clone(),
            places: places.clone(),
            config,
        };
        let mut decided = self.decided.clone();
        self.running.insert(key).then(|| {
            Next::spawn(async move {
                tokio::select! {
                    biased;
                    () = async { drop(decided.wait_for(|round| *round >= until).await) } => (key, Ok(None)),
                    outcome = worker.carry_out(job) => (key, outcome),
                }
            })
        })
    }

    pub fn finish(&mut self, key: JobKey) {
        self.running.remove(&key);
    }
}

struct Worker {
    config: Arc<RunConfig>,
    slicing: Slicing,
    summer: Arc<dyn Summer>,
    pieces: Pieces,
    spreading: Spreading,
    net: Net,
    places: Arc<Semaphore>,
}

impl Worker {
    async fn carry_out(&self, job: Job) -> Result<Option<Done>, String> {
        match job {
            Job::Fetch(one, slices) => Ok(self.fetch(one, slices).await),
            Job::Sum(sum, inputs) => {
                let (slice, round) = (sum.slice, sum.slot.round);
                let sum = self.publish(sum, inputs.clone()).await;
                let sum = sum.map_err(|why| format!("slice {slice} of round {round} is left to other summers: {why}"));
                Ok(Some(Done::Summed(sum?, inputs)))
            }
            Job::Check(check) => Ok(self.check(check).await),
        }
    }

    async fn fetch(&self, one: Box<Contribution>, slices: Vec<(usize, Vec<PeerId>)>) -> Option<Done> {
        let (slot, mut found) = (one.commit.slot, Vec::new());
        for (slice, others) in slices {
            let checked = match self.pieces.piece(&one, self.slicing, slice, &others).await {
                Ok(piece) => {
                    self.compute(move |summer| summer.check_piece(slot, slice, &piece))
                        .await
                }
                Err(Lack::BadIndex) => Err(SumError::Malformed(String::new())),
                Err(Lack::Missing) => continue,
            };
            if !matches!(checked, Err(SumError::Failed(_))) {
                found.push((slice, checked.is_ok()));
            }
        }
        (!found.is_empty()).then_some(Done::Fetched(one, found))
    }

    /// Computes a sum. When this returns, the disk has all that voters and auditors may ask for.
    async fn publish(&self, mut sum: Sum, inputs: Vec<Contribution>) -> Result<Sum, String> {
        let (round, text) = (sum.slot.round, |error: &dyn std::error::Error| error.to_string());
        let shards = self.sum(&sum, &inputs).await.map_err(|error| text(&error))?;
        sum.shards = shards.iter().map(|shard| Hash::of(shard)).collect();
        sum.len = shards.iter().map(|shard| shard.len() as u64).sum();
        self.pieces.keep(round, sum.shards.iter().copied().chain([sum.inputs]));
        for blob in shards.iter().cloned().chain([inputs.to_canonical().into()]) {
            self.net.put(blob).await.map_err(|error| text(&error))?;
        }
        self.net.flush_blobs().await.map_err(|error| text(&error))?;
        let pieces = self.pieces.clone();
        on_disk(move || pieces.save()).await.map_err(|error| text(&error))?;
        for (hash, shard) in sum.shards.iter().zip(&shards) {
            self.spreading
                .call(|spread, _| spread.hold(round, hash, shard.len() as u64));
        }
        Ok(sum)
    }

    /// Sums pieces that the blob store has.
    async fn sum(&self, sum: &Sum, inputs: &[Contribution]) -> Result<Vec<Bytes>, SumError> {
        let _place = self.places.acquire().await;
        let (slot, slice, mut pieces) = (sum.slot, sum.slice as usize, Vec::with_capacity(inputs.len()));
        for one in inputs {
            let piece = self.pieces.piece(one, self.slicing, slice, &[]).await;
            let piece = piece.map_err(|_| SumError::Failed("a piece has vanished from the store".to_owned()))?;
            pieces.push((one.commit.tokens, piece));
        }
        self.compute(move |summer| summer.sum(slot, slice, &pieces)).await
    }

    /// Audits a sum. Returns `None` if inputs are missing, or this peer has failed.
    async fn check(&self, check: Arc<Check>) -> Option<Done> {
        let (sum, providers) = (&check.signed.sum, &check.providers);
        let done = |matches, inputs| Done::Checked {
            parent: check.before.agreed.record,
            opinion: Opinion::on(&check.signed, matches),
            inputs,
        };
        let list = match check.known_inputs() {
            Some(list) => list.into(),
            None => {
                let (limit, summer) = (MAX_RECORD as u64, check.signed.summer);
                let list = self.pieces.blob(sum.slot.round, sum.inputs, limit, summer, providers);
                list.await.ok()?
            }
        };
        let (own, config) = (check.clone(), self.config.clone());
        let read = move |_: &dyn Summer| {
            Ok(own
                .before
                .rules(&config, Scheme::Ed25519)
                .read_inputs(&own.signed.sum, &list))
        };
        let Some(inputs) = self.compute(read).await.ok()? else {
            return Some(done(false, Vec::new()));
        };
        let fetch = |one| self.lack(one, check.signed.slice(), providers);
        let each: Vec<_> = inputs.iter().map(fetch).collect();
        let lacks: Vec<Option<Lack>> = stream::iter(each).buffer_unordered(MAX_PARALLEL).collect().await;
        let matches = match lacks.iter().flatten().min_by_key(|lack| **lack == Lack::Missing) {
            Some(Lack::Missing) => return None,
            Some(Lack::BadIndex) => false,
            None => match self.sum(sum, &inputs).await {
                Ok(shards) => shards
                    .iter()
                    .map(|shard| Hash::of(shard))
                    .eq(sum.shards.iter().copied()),
                Err(SumError::Malformed(_)) => false,
                Err(SumError::Failed(reason)) => {
                    tracing::debug!(reason, "a sum cannot be audited");
                    return None;
                }
            },
        };
        Some(done(matches, inputs))
    }

    /// Fetches a piece into the blob store.
    async fn lack(&self, one: &Contribution, slice: usize, providers: &[PeerId]) -> Option<Lack> {
        self.pieces.piece(one, self.slicing, slice, providers).await.err()
    }

    async fn compute<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Summer) -> Result<T, SumError> + Send + 'static,
    ) -> Result<T, SumError> {
        let summer = self.summer.clone();
        let done = tokio::task::spawn_blocking(move || work(&*summer)).await;
        done.unwrap_or_else(|error| Err(SumError::Failed(error.to_string())))
    }
}
