//! The inference pass for generation on a GPU: the forward pass of training, with attention over a cache.
//!
//! It serves a model whose weights lie on the GPU in bf16. Each text continues its own slots and skips none.

use std::ops::Range;

use tch::{Kind, TchError, Tensor};

use super::forward::{Buffers, Forward, Result};
use super::plan::Plan;
use super::products::Products;
use super::weights::{Weights, unsupported};
use crate::kernels::{AttentionShape, CachedAttention, Kernels, Reading};
use crate::model::{Batch, KvCache, Model, Pass, log_probabilities_by};
use crate::transfer::{host_vec, send};

pub(crate) struct Generation<'a> {
    model: &'a Model,
    kernels: Box<dyn Kernels>,
    weights: Weights,
    /// The output head in bf16, `[vocab, dim]`.
    head: Tensor,
    /// The texts and slots of the cache, which the first batch allocates.
    size: [usize; 2],
    attention: Option<Box<dyn CachedAttention>>,
}

impl<'a> Generation<'a> {
    pub fn new(model: &'a Model, kernels: Box<dyn Kernels>) -> Result<Self> {
        let weights = Weights::find(model).ok_or_else(unsupported)?;
        let head = model
            .frozen(weights.head.range(), Kind::BFloat16)?
            .ok_or_else(unsupported)?;
        Ok(Self {
            model,
            kernels,
            head: head.f_view(weights.head.shape)?,
            weights,
            size: [0; 2],
            attention: None,
        })
    }

    fn plan(&self, [batch, seq]: [usize; 2]) -> Plan {
        Plan {
            config: self.model.config().clone(),
            lora: None,
            device: self.model.device(),
            kind: Kind::BFloat16,
            batch,
            seq,
            checkpoint: true,
        }
    }

    fn new_cache(&self) -> Result<Box<dyn CachedAttention>> {
        let shape = AttentionShape {
            sets: self.weights.blocks.len(),
            ..self.plan(self.size).attention()
        };
        let turns = self.model.turns().ok_or_else(unsupported)?;
        self.kernels.cached_attention(shape, &turns)?.ok_or_else(unsupported)
    }

    fn cache(&self) -> KvCache {
        KvCache::of(self.attention.iter().flat_map(|attention| attention.cache()).collect())
    }

    fn head_times(&self, hidden: &Tensor) -> Result<Tensor> {
        hidden.f_mm(&self.head.tr())
    }
}

impl Pass for Generation<'_> {
    fn allocate_cache(&mut self, texts: usize, slots: usize) {
        (self.size, self.attention) = ([texts, slots], None);
    }

    fn read(&mut self, batch: &Batch) -> Result<Tensor> {
        if batch.wanted.len() > batch.len() || batch.rows().iter().any(|row| !row.skipped.is_empty()) {
            return Err(TchError::Torch(
                "the pass for generation only continues texts".to_owned(),
            ));
        }
        let (_guard, plan) = (tch::no_grad_guard(), self.plan([1, batch.len()]));
        let attention = match self.attention.take() {
            Some(attention) => self.attention.insert(attention),
            None => self.attention.insert(self.new_cache()?),
        };
        attention.begin(&Vec::from_iter(batch.texts().map(|rows| Reading {
            text: rows[0].text,
            slots: rows[0].slot..rows[0].slot + rows.len(),
        })))?;
        let tokens = Vec::from_iter(batch.rows().iter().map(|row| i64::from(row.token)));
        let wanted = Vec::from_iter(batch.wanted.iter().map(|row| *row as i64));
        let wants_all = wanted.iter().copied().eq(0..batch.len() as i64);
        let kept = (!wants_all).then(|| send(&wanted, plan.device)).transpose()?;
        let mut forward = Forward {
            model: self.model,
            kernels: &*self.kernels,
            weights: &self.weights,
            products: &Products::of_frozen(plan.kind),
            buffers: &Buffers::new(&plan, 1)?,
            rows: batch.len(),
        };
        let attend = &mut |layer, qkv: &_, norms: Option<&_>| attention.forward(layer, qkv, norms);
        forward.run(&send(&tokens, plan.device)?, kept.as_ref(), attend)?;
        Ok(forward.normed())
    }

    fn logits(&self, hidden: &Tensor) -> Result<Vec<f32>> {
        Ok(host_vec(&self.head_times(hidden)?))
    }

    fn logits_on_gpu(&self, hidden: &Tensor) -> Result<Option<Tensor>> {
        self.head_times(hidden).map(Some)
    }

    fn log_probabilities(&self, hidden: &Tensor, targets: &[u32]) -> Result<Vec<f32>> {
        log_probabilities_by(
            |hidden| self.head_times(hidden),
            self.model.config().vocab_size,
            hidden,
            targets,
        )
    }

    fn share_start(&mut self, texts: usize, len: usize) -> Result {
        self.cache().share_start(texts, len)
    }

    fn shift(&mut self, text: usize, dropped: Range<usize>, len: usize) -> Result {
        let distance = dropped.len() as i64;
        self.cache()
            .shift(text, dropped, len, |keys| self.model.rotate_halves_back(keys, distance))
    }
}
