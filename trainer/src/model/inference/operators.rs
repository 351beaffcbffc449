//! The inference pass on libtorch's operators. It pads all texts of a batch to one length.

use std::ops::Range;

use tch::{Kind, TchError, Tensor};

use super::pass::{Batch, Pass, Result, indices, log_probabilities_by};
use crate::model::kv_cache::KvCache;
use crate::model::trimmed::POSITIONS_ON_GPU;
use crate::model::{Model, OutputHead, Positions};
use crate::transfer::host_vec;

pub(super) struct OperatorPass<'a> {
    model: &'a Model,
    /// The working precision.
    kind: Kind,
    cache: Option<KvCache>,
    /// The output head on the device, from the last batch.
    head: Option<OutputHead>,
}

impl<'a> OperatorPass<'a> {
    pub fn new(model: &'a Model, kind: Kind) -> Self {
        Self {
            model,
            kind,
            cache: None,
            head: None,
        }
    }

    fn logits_on_device(&self, hidden: &Tensor) -> Result<Tensor> {
        let unread = || TchError::Torch("the pass has read no batch".to_owned());
        tch::no_grad(|| self.head.as_ref().ok_or_else(unread)?.logits(hidden))
    }
}

impl Pass for OperatorPass<'_> {
    fn allocate_cache(&mut self, texts: usize, slots: usize) {
        self.cache = Some(KvCache::new(self.model.config().layers, texts, slots));
    }

    fn read(&mut self, batch: &Batch) -> Result<Tensor> {
        let (device, _guard) = (self.model.device(), tch::no_grad_guard());
        let longest = batch.texts().map(<[_]>::len).max().unwrap_or(1);
        let (texts, seq) = match &self.cache {
            Some(cache) => (cache.texts, longest),
            None if device.is_cuda() => (batch.texts().count(), longest.next_multiple_of(POSITIONS_ON_GPU)),
            None => (batch.texts().count(), longest),
        };
        let (keys, spare) = match &self.cache {
            Some(cache) => (
                batch.rows.iter().fold(0, |keys, row| keys.max(row.slot + 1)),
                cache.slots,
            ),
            None => (seq, seq),
        };
        // Padding goes to the cache's spare slot.
        let mut table = vec![[0, 0, spare, 0, 0]; texts * seq];
        let mut padded = Vec::with_capacity(batch.rows.len());
        for (column, row) in batch.texts().flat_map(|rows| rows.iter().enumerate()) {
            let (at, Range { start, end }) = (row.text * seq + column, row.skipped.clone());
            table[at] = [row.token as usize, row.position(), row.slot, start, end];
            padded.push(at);
        }
        let wanted = batch.wanted.iter().map(|row| padded[*row]);
        let uploaded = indices(table.into_iter().flatten().chain(wanted))?.f_to_device(device)?;
        let parts = uploaded.f_split_with_sizes([5 * texts * seq, batch.wanted.len()].map(|len| len as i64), 0)?;
        let table = parts[0].f_view([texts as i64, seq as i64, 5])?;
        let is_causal =
            batch.texts().all(|rows| rows[0].slot == 0) && batch.rows.iter().all(|row| row.skipped.is_empty());
        let positions = Positions::in_slots(table.f_narrow(2, 1, 4)?, (!is_causal).then_some(keys as i64));

        self.head = None;
        let tokens = table.f_select(2, 0)?;
        let (hidden, head) = self.model.hidden(&tokens, &positions, self.cache.as_mut(), self.kind)?;
        self.head = Some(head);
        hidden.f_index_select(0, &parts[1])
    }

    fn logits(&self, hidden: &Tensor) -> Result<Vec<f32>> {
        Ok(host_vec(&self.logits_on_device(hidden)?))
    }

    fn logits_on_gpu(&self, hidden: &Tensor) -> Result<Option<Tensor>> {
        hidden
            .device()
            .is_cuda()
            .then(|| self.logits_on_device(hidden))
            .transpose()
    }

    fn log_probabilities(&self, hidden: &Tensor, targets: &[u32]) -> Result<Vec<f32>> {
        let vocab = self.model.config().vocab_size;
        log_probabilities_by(|hidden| self.logits_on_device(hidden), vocab, hidden, targets)
    }

    fn share_start(&mut self, texts: usize, len: usize) -> Result<()> {
        self.cache
            .as_ref()
            .map_or(Ok(()), |cache| cache.share_start(texts, len))
    }

    fn shift(&mut self, text: usize, dropped: Range<usize>, len: usize) -> Result<()> {
        let (Some(cache), Some(rope)) = (&self.cache, self.model.ropes.first()) else {
            return Err(TchError::Torch("only a cache with RoPE can shift".to_owned()));
        };
        let distance = dropped.len() as i64;
        cache.shift(text, dropped, len, |keys| rope.rotate_back(keys, distance))
    }
}
