//! The inference pass of a captured graph. It caches one text, and reads another from where the two differ.

use std::ops::Range;

use tch::Tensor;

use super::pass::{Batch, Pass, Result, indices, log_probabilities_by};
use crate::config::Precision;
use crate::graph::Cache;
use crate::model::Model;
use crate::transfer::host_vec;

pub(super) struct GraphPass<'a> {
    model: &'a Model,
    precision: Precision,
    /// The token in each slot of each text.
    texts: Vec<Vec<u32>>,
    cache: Cache,
}

impl<'a> GraphPass<'a> {
    pub fn new(model: &'a Model, precision: Precision) -> Self {
        Self {
            model,
            precision,
            texts: Vec::new(),
            cache: Cache::default(),
        }
    }
}

impl Pass for GraphPass<'_> {
    fn allocate_cache(&mut self, _texts: usize, _slots: usize) {}

    fn read(&mut self, batch: &Batch) -> Result<Tensor> {
        for rows in batch.texts() {
            self.texts.resize(self.texts.len().max(rows[0].text + 1), Vec::new());
            let tokens = &mut self.texts[rows[0].text];
            tokens.truncate(rows[0].slot);
            tokens.extend(rows.iter().map(|row| row.token));
        }
        // One call of the graph serves the rows of one continuation, and those of the question with the first of them.
        let mut rows = batch.wanted.clone();
        rows.sort_unstable();
        rows.dedup();
        let continuation = |row: &usize| (batch.rows[*row].text, batch.rows[*row].skipped.len());
        let mut logits = Vec::new();
        for together in rows.chunk_by(|one, next| continuation(one) == continuation(next)) {
            let (from, last) = (
                batch.rows[together[0]].position(),
                &batch.rows[together[together.len() - 1]],
            );
            let mut tokens = self.texts[last.text][..=last.slot].to_vec();
            tokens.drain(last.skipped.clone());
            let positions = together.iter().map(|row| batch.rows[*row].position() - from);
            logits.push(selected(
                self.model
                    .graph_logits(&mut self.cache, &tokens, from, self.precision)?,
                positions,
            )?);
        }
        let logits = match &logits[..] {
            [only] => only.shallow_clone(),
            several => Tensor::f_cat(several, 0)?,
        };
        selected(
            logits,
            batch.wanted.iter().map(|row| rows.partition_point(|other| other < row)),
        )
    }

    fn logits(&self, hidden: &Tensor) -> Result<Vec<f32>> {
        Ok(host_vec(hidden))
    }

    fn log_probabilities(&self, hidden: &Tensor, targets: &[u32]) -> Result<Vec<f32>> {
        let vocab = self.model.vocab_size();
        log_probabilities_by(|logits| Ok(logits.shallow_clone()), vocab, hidden, targets)
    }

    fn share_start(&mut self, texts: usize, len: usize) -> Result<()> {
        self.texts = vec![self.texts[0][..len].to_vec(); texts];
        Ok(())
    }

    fn shift(&mut self, text: usize, dropped: Range<usize>, _len: usize) -> Result<()> {
        self.texts[text].drain(dropped);
        Ok(())
    }
}

/// Returns some rows of `logits`, without a copy if they are all of them in their order.
fn selected(logits: Tensor, rows: impl Iterator<Item = usize> + Clone) -> Result<Tensor> {
    if rows.clone().eq(0..logits.size()[0] as usize) {
        return Ok(logits);
    }
    logits.f_index_select(0, &indices(rows)?.f_to_device(logits.device())?)
}
