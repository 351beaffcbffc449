//! Chooses the held-out documents of a streamed text while it is read once.
//!
//! A document can be held out only if no earlier copy of it is in the training text. Hashes are sorted into buckets, and each
//! bucket keeps its smallest hash of a training document. A smaller hash is certainly new, and the memory is fixed.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::stream::SpanText;

/// After `n` documents, the next one is known to be new with a chance of about `BUCKETS / n`.
const BUCKETS: u64 = 1 << 14;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct HeldOut {
    pub tokens: Vec<u32>,
    /// The tokens of all held-out documents, with the ends that `tokens` had no room for.
    withheld: u64,
    smallest: BTreeMap<u64, u64>,
}

/// The amounts of held-out text that are due after a span, in tokens.
pub(super) struct Quota {
    /// A whole number of sequences.
    pub wanted: usize,
    /// Beyond the first sequence, no document is taken once training has lost this much.
    pub most_withheld: u64,
    pub sequence: usize,
}

impl HeldOut {
    /// Takes documents of a span, and adds their hashes to `hashes`. Returns the tokens of the others.
    pub fn take_documents(&mut self, text: &SpanText, quota: &Quota, hashes: &mut BTreeSet<u64>) -> Vec<u32> {
        let mut train = Vec::new();
        for (hash, range) in &text.pieces {
            if hashes.contains(hash) {
                continue;
            }
            let document = &text.tokens[range.clone()];
            let room = quota.wanted.saturating_sub(self.tokens.len());
            let is_due = room > 0 && (self.tokens.len() < quota.sequence || self.withheld < quota.most_withheld);
            let is_first = self.smallest.is_empty();
            let smallest = self.smallest.entry(hash % BUCKETS).or_insert(u64::MAX);
            if is_due && !is_first && hash < smallest {
                hashes.insert(*hash);
                self.tokens.extend(document.iter().take(room));
                self.withheld += document.len() as u64;
            } else {
                *smallest = (*smallest).min(*hash);
                train.extend_from_slice(document);
            }
        }
        train
    }

    /// Takes the first tokens of a span, as protocol 18 does. Returns their number.
    pub fn take_start(&mut self, text: &SpanText, quota: &Quota) -> usize {
        let half = text.tokens.len() / 2 / quota.sequence * quota.sequence;
        let count = quota.wanted.saturating_sub(self.tokens.len()).min(half);
        self.tokens.extend_from_slice(&text.tokens[..count]);
        count
    }
}
