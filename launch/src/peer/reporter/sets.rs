//! Reports the data sets of a run that has several: their shares, epochs and held-out losses.

use std::collections::BTreeMap;

use coordinatorless::chain::{Batches, ChainState};
use coordinatorless::config::mix::{Mix, Portions};
use coordinatorless::types::Hash;
use observer::peer_dir::PeerDir;
use observer::sets::{self, SetStatus};

use crate::peer::context::RunContext;

pub(super) struct SetReport {
    /// The content of `sets.json`.
    written: Vec<SetStatus>,
    /// The latest held-out loss of each set.
    losses: BTreeMap<String, f64>,
    /// The last record for which the sets were updated.
    record: Option<Hash>,
}

impl SetReport {
    pub fn open(dir: &PeerDir) -> Self {
        let written = sets::read(dir.path());
        let loss = |set: &SetStatus| Some((set.name.clone(), set.val_loss?));
        Self {
            losses: written.iter().filter_map(loss).collect(),
            written,
            record: None,
        }
    }

    pub fn sets(&self) -> &[SetStatus] {
        &self.written
    }

    /// Takes note of an evaluation.
    pub fn evaluated(&mut self, losses: BTreeMap<String, f64>) {
        self.losses.extend(losses);
        self.record = None;
    }

    /// Lets the peer fetch the sets that the run has now, and writes `sets.json` if it has changed.
    pub fn update(&mut self, dir: &PeerDir, context: &RunContext, chain: &ChainState) {
        let agreed = &chain.agreed;
        if self.record.replace(agreed.record) != Some(agreed.record) {
            let present = chain.settings(&context.config);
            context.sets().follow_mirrors(&present.data.mirrors, &context.text);
            let mix = context.sets().follow(present.to_typed().mix, &context.text);
            self.write(dir, &mix, &chain.batches, context.config.data.seq_len);
        }
    }

    fn write(&mut self, dir: &PeerDir, mix: &Mix, batches: &Batches, seq_len: u32) {
        let (_, weights) = mix.stage(batches.next_batch());
        let has_several = mix.further_portions().next().is_some();
        let total: u32 = weights.values().sum();
        let mut read = mix.given(batches.next_batch());
        // Batches that wait for another attempt were assigned, but not read.
        for range in batches.retry_queue() {
            let before = mix.given(range.start);
            for (name, after) in mix.given(range.start.saturating_add(range.len)) {
                let waiting = after - before.get(&name).unwrap_or(&0);
                read.entry(name)
                    .and_modify(|count| *count = count.saturating_sub(waiting));
            }
        }
        let mut all = Vec::new();
        for (name, set) in mix.sets().filter(|_| has_several) {
            let (mut status, read) = (SetStatus::default(), *read.get(name).unwrap_or(&0));
            (status.name, status.root) = (name.to_owned(), set.manifest);
            status.share = f64::from(*weights.get(name).unwrap_or(&0)) / f64::from(total);
            status.tokens = read.saturating_mul(seq_len.into());
            status.epochs = read as f64 / mix.portions(name).map_or(set.sequences, Portions::sequences) as f64;
            status.val_loss = self.losses.get(name).copied().filter(|loss| loss.is_finite());
            all.push(status);
        }
        if all != self.written {
            if let Err(error) = sets::write(dir.path(), &all) {
                tracing::error!("{error:#}");
            }
            self.written = all;
        }
    }
}
