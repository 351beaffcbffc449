//! The owner of the run's place in its text: the batches that come next, and the tokens that were counted (R7).

use rkyv::{Archive, Deserialize, Serialize};

use super::assignment::Assignment;
use crate::chain::limits;
use crate::types::*;

#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq, Debug)]
pub struct Batches {
    next_batch: BatchIndex,
    retry_queue: Vec<DataRange>,
    tokens: u64,
}

impl Batches {
    /// The start of the text, for a model that has `tokens` tokens from its predecessor.
    pub(in crate::chain) fn genesis(tokens: u64) -> Self {
        Self {
            next_batch: 0,
            retry_queue: Vec::new(),
            tokens,
        }
    }

    /// Position in the data stream of the first batch that has not been assigned yet.
    pub fn next_batch(&self) -> BatchIndex {
        self.next_batch
    }

    /// Batches to be assigned again, sorted.
    pub fn retry_queue(&self) -> &[DataRange] {
        &self.retry_queue
    }

    /// Tokens of all contributions that records have counted so far, and those in a predecessor's model.
    pub fn tokens(&self) -> u64 {
        self.tokens
    }

    /// Fills these quotas with the next batches, as far as a record can list their ranges.
    pub(in crate::chain) fn assign(&self, mut quotas: Vec<(PeerId, u64)>) -> Assignment {
        limits::limit_ranges(&mut quotas, &self.retry_queue);
        Assignment::new(&quotas, self.next_batch, &self.retry_queue)
    }

    /// Moves past the batches of a round's `assignment`, and queues those that its record has `requeued`.
    pub(in crate::chain) fn advance(&mut self, assignment: &Assignment, requeued: &[DataRange]) {
        self.next_batch = assignment.next_batch;
        self.retry_queue = [&assignment.retry_queue, requeued].concat();
        self.retry_queue.sort();
    }

    pub(in crate::chain) fn count(&mut self, tokens: u64) {
        self.tokens = self.tokens.saturating_add(tokens);
    }

    /// Gives up the batches that wait for a second attempt.
    pub(in crate::chain) fn drop_retries(&mut self) {
        self.retry_queue.clear();
    }

    #[cfg(test)]
    pub(crate) fn retry_queue_mut(&mut self) -> &mut Vec<DataRange> {
        &mut self.retry_queue
    }
}
