//! The inference pass of a decoder on a CPU, in fp32.
//!
//! It multiplies with the weights as the model holds them, in any encoding, and needs no padding. The hidden states of a
//! text have the same bits for any number of threads, beside any other texts, and whether the text is read at once or
//! token by token.

use std::ops::Range;

use tch::{TchError, Tensor};

use super::pass::{Batch, Pass, Result, Row, indices, rows_at_once};
use crate::config::ModelConfig;
use crate::cpu::cached_attention::{HeadCache, Query};
use crate::cpu::{host_slice, inference_passes, passes, run};
use crate::model::{Model, Norm, Positions, Stage, Vectors, Weight};
use crate::packed::product::Factor;
use crate::placement::Frozen;

/// The rows that go through a block at once. Their activations stay in the processor's caches.
const CHUNK: usize = 252;
/// The queries that one job of attention takes.
const QUERIES: usize = 48;

pub(super) struct CpuPass<'a> {
    model: &'a Model,
    /// Empty if the model stays in its files, from which each batch reads it.
    blocks: Vec<Block>,
    last_norm: Norm,
    head: Weight,
    /// For each text, the heads of all blocks.
    cache: Option<Vec<Vec<HeadCache>>>,
    buffers: Buffers,
}

/// The parameters of one block.
struct Block {
    vectors: Vectors,
    qkv: Linear,
    out: Linear,
    /// The gate, if there is one, and the up projection.
    gate_up: Vec<Linear>,
    down: Linear,
}

struct Linear {
    weight: Weight,
    /// `A` and `B` of the adapters, which cover consecutive outputs.
    adapters: Vec<[Weight; 2]>,
    columns: usize,
    rank: usize,
    scale: f32,
}

/// The activations of one chunk. They grow to the largest chunk, and are kept.
#[derive(Default)]
struct Buffers {
    /// A norm's output, or what is added to the residual stream, `[rows, dim]`.
    narrow: Vec<f32>,
    /// Queries, keys and values, or the outputs of gate and up.
    wide: Vec<f32>,
    /// The output of attention, or of the activation function.
    inner: Vec<f32>,
    /// The memory of a [`Factor`].
    factor: Vec<f32>,
}

impl<'a> CpuPass<'a> {
    pub fn new(model: &'a Model) -> Result<Self> {
        let pieces = model.detached_pieces();
        let held = match model.placement.frozen() {
            Frozen::InFiles { .. } => 0,
            _ => model.config().layers,
        };
        let blocks = (0..held).map(|layer| Block::new(model, &pieces, layer));
        let head = model.weights(&pieces, Stage::Head)?;
        let mut head = model.parts(&head);
        Ok(Self {
            model,
            blocks: blocks.collect::<Result<_>>()?,
            last_norm: head.norm(model.config().family),
            head: head.weight(),
            cache: None,
            buffers: Buffers::default(),
        })
    }

    /// Returns the input of the first block, `[rows, dim]`.
    fn embed(&self, pieces: &[Tensor], rows: &[Row]) -> Result<Vec<f32>> {
        let tokens = indices(rows.iter().map(|row| row.token as usize))?.f_view([1, -1])?;
        let positions = indices(rows.iter().map(Row::position))?.f_view([1, -1, 1])?;
        let weights = self.model.weights(pieces, Stage::Embedding)?;
        let x = self
            .model
            .embed(&weights, &tokens, &Positions::in_slots(positions, None))?;
        Ok(floats(&x).to_vec())
    }

    fn write_logits(&self, hidden: &[f32], out: &mut [f32]) -> Result<()> {
        let ModelConfig { dim, vocab_size, .. } = *self.model.config();
        Factor::new(hidden, dim, &mut Vec::new()).multiply(&self.head.matrices(dim), out, vocab_size);
        match self.model.has_changed_files() {
            true => Err(TchError::Torch(
                "another program has written to the model's files, so the results would be wrong. Start again"
                    .to_owned(),
            )),
            false => Ok(()),
        }
    }
}

impl Pass for CpuPass<'_> {
    fn allocate_cache(&mut self, texts: usize, slots: usize) {
        let config = self.model.config();
        self.cache = Some((0..texts).map(|_| empty_heads(config, config.layers, slots)).collect());
    }

    fn read(&mut self, batch: &Batch) -> Result<Tensor> {
        let (model, config) = (self.model, self.model.config());
        let pieces = model.detached_pieces();
        let mut x = self.embed(&pieces, &batch.rows)?;
        // Whole texts need the keys and values of only one block at a time.
        let mut of_one_block = Vec::new();
        let (cache, cached_layers) = match &mut self.cache {
            Some(cache) => (cache, config.layers),
            None => {
                of_one_block.extend(batch.texts().map(|rows| empty_heads(config, 1, rows.len())));
                (&mut of_one_block, 1)
            }
        };
        for layer in 0..config.layers {
            let from_files;
            let block = match self.blocks.get(layer) {
                Some(block) => block,
                None => {
                    from_files = Block::new(model, &pieces, layer)?;
                    &from_files
                }
            };
            let heads = cache
                .iter_mut()
                .map(|heads| &mut heads[layer % cached_layers * config.kv_heads..]);
            let mut heads = Vec::from_iter(heads);
            for (x, rows) in x.chunks_mut(CHUNK * config.dim).zip(batch.rows.chunks(CHUNK)) {
                block.attend(model, x, rows, &mut heads, &mut self.buffers);
                block.feed_forward(config, x, &mut self.buffers);
            }
        }
        let wanted = batch.wanted.iter().map(|row| &x[row * config.dim..][..config.dim]);
        let wanted = Vec::from_iter(wanted).concat();
        let hidden = &mut x;
        hidden.resize(wanted.len(), 0.0);
        normalise(config, &wanted, &self.last_norm, hidden);
        Tensor::f_from_slice(hidden)?.f_view([batch.wanted.len() as i64, config.dim as i64])
    }

    fn logits(&self, hidden: &Tensor) -> Result<Vec<f32>> {
        let mut logits = vec![0.0; hidden.size()[0] as usize * self.model.config().vocab_size];
        self.write_logits(floats(hidden), &mut logits)?;
        Ok(logits)
    }

    fn log_probabilities(&self, hidden: &Tensor, targets: &[u32]) -> Result<Vec<f32>> {
        let ModelConfig { dim, vocab_size, .. } = *self.model.config();
        let rows = rows_at_once(vocab_size).min(CHUNK);
        let (mut logits, mut found) = (Vec::new(), Vec::new());
        for (hidden, targets) in floats(hidden).chunks(rows * dim).zip(targets.chunks(rows)) {
            let logits = sized(&mut logits, targets.len() * vocab_size);
            self.write_logits(hidden, logits)?;
            found.extend(inference_passes::log_probabilities(logits, targets));
        }
        Ok(found)
    }

    fn share_start(&mut self, texts: usize, len: usize) -> Result<()> {
        let Some((first, others)) = self.cache.as_mut().and_then(|cache| cache[..texts].split_first_mut()) else {
            return Ok(());
        };
        for (number, head) in first.iter().enumerate() {
            for slot in 0..len {
                let (key, value) = head.get(slot);
                others
                    .iter_mut()
                    .for_each(|heads| heads[number].set(slot, &key, &value));
            }
        }
        Ok(())
    }

    fn shift(&mut self, text: usize, dropped: Range<usize>, len: usize) -> Result<()> {
        let (Some(cache), Some(turns)) = (&mut self.cache, turns(self.model)) else {
            return Err(TchError::Torch("only a cache with RoPE can shift".to_owned()));
        };
        let hd = self.model.config().head_dim();
        let forward = turns[dropped.len() * hd..][..hd].as_chunks().0;
        let back = Vec::from_iter(forward.iter().flat_map(|&[cos, sin]| [cos, -sin]));
        for head in &mut cache[text] {
            for slot in dropped.end..len {
                let (mut key, value) = head.get(slot);
                inference_passes::rotate(&mut key, &back);
                head.set(slot - dropped.len(), &key, &value);
            }
        }
        Ok(())
    }
}

impl Block {
    fn new(model: &Model, pieces: &[Tensor], layer: usize) -> Result<Self> {
        let (config, lora) = (model.config(), model.lora());
        let weights = model.weights(pieces, Stage::Block(layer))?;
        let mut parts = model.parts(&weights);
        let vectors = parts.vectors(config.family);
        let mut linear = |columns: usize| {
            let weight = parts.weight();
            let adapters = parts.adapters((weight.len() / columns) as i64).into_iter();
            let adapters = adapters.map(|pair| pair.map(|factor| Weight::Plain(factor.shallow_clone())));
            Linear {
                adapters: adapters.collect(),
                weight,
                columns,
                rank: lora.map_or(0, |lora| lora.rank),
                scale: lora.map_or(0.0, |lora| lora.scale() as f32),
            }
        };
        let inner_matrices = 1 + usize::from(config.family.facts().has_gate);
        // The fields are computed in the order of the layout.
        Ok(Self {
            vectors,
            qkv: linear(config.dim),
            out: linear(config.q_dim()),
            gate_up: (0..inner_matrices).map(|_| linear(config.dim)).collect(),
            down: linear(config.ffn),
        })
    }

    /// Adds the output of attention to `x` `[rows, dim]`. `heads` has the cache of each text, from this block's heads on.
    fn attend(
        &self,
        model: &Model,
        x: &mut [f32],
        rows: &[Row],
        heads: &mut [&mut [HeadCache]],
        buffers: &mut Buffers,
    ) {
        let (config, vectors) = (model.config(), &self.vectors);
        let (hd, width) = (config.head_dim(), config.q_dim() + 2 * config.kv_dim());
        let narrow = sized(&mut buffers.narrow, x.len());
        normalise(config, x, &vectors.attention_norm, narrow);
        let qkv = sized(&mut buffers.wide, rows.len() * width);
        let normed = Factor::new(narrow, config.dim, &mut buffers.factor);
        self.qkv.apply(normed, &vectors.qkv_bias, qkv, width);

        let (turns, qk_norm) = (
            turns(model),
            vectors.qk_norm.as_ref().map(|norms| norms.each_ref().map(floats)),
        );
        for (qkv, row) in qkv.chunks_exact_mut(width).zip(rows) {
            let (qk, values) = qkv.split_at_mut(width - config.kv_dim());
            for (number, head) in qk.chunks_exact_mut(hd).enumerate() {
                if let Some(norms) = qk_norm {
                    let weight = norms[usize::from(number >= config.heads)];
                    inference_passes::rms_norm_in_place(head, weight, config.norm_eps as f32);
                }
                if let Some(turns) = turns {
                    inference_passes::rotate(head, &turns[row.position() * hd..][..hd]);
                }
            }
            let new = qk[config.q_dim()..].chunks_exact(hd).zip(values.chunks_exact(hd));
            for (cache, (key, value)) in heads[row.text].iter_mut().zip(new) {
                cache.set(row.slot, key, value);
            }
        }

        let mixed = sized(&mut buffers.inner, rows.len() * config.q_dim());
        mix_values(config, qkv, rows, heads, mixed);
        let mixed = Factor::new(mixed, config.q_dim(), &mut buffers.factor);
        self.out.apply(mixed, &vectors.o_bias, narrow, config.dim);
        inference_passes::add(x, narrow);
    }

    /// Adds the output of the feed-forward layer to `x` `[rows, dim]`.
    fn feed_forward(&self, config: &ModelConfig, x: &mut [f32], buffers: &mut Buffers) {
        let (rows, ffn, vectors) = (x.len() / config.dim, config.ffn, &self.vectors);
        let narrow = sized(&mut buffers.narrow, x.len());
        normalise(config, x, &vectors.mlp_norm, narrow);
        let width = self.gate_up.len() * ffn;
        let gate_up = sized(&mut buffers.wide, rows * width);
        let normed = Factor::new(narrow, config.dim, &mut buffers.factor);
        for (number, linear) in self.gate_up.iter().enumerate() {
            linear.apply(normed, &vectors.up_bias, &mut gate_up[number * ffn..], width);
        }
        let inner = sized(&mut buffers.inner, rows * ffn);
        match config.family.facts().has_gate {
            true => passes::swiglu(gate_up, ffn, inner),
            false => inference_passes::gelu(gate_up, inner),
        }
        let inner = Factor::new(inner, ffn, &mut buffers.factor);
        self.down.apply(inner, &vectors.down_bias, narrow, config.dim);
        inference_passes::add(x, narrow);
    }
}

impl Linear {
    /// Writes `x W^T`, with the bias and the adapters, to the first columns of `out`, whose rows are `stride` apart.
    fn apply(&self, x: Factor<'_>, bias: &Option<Tensor>, out: &mut [f32], stride: usize) {
        x.multiply(&self.weight.matrices(self.columns), out, stride);
        if let Some(bias) = bias.as_ref().map(floats) {
            out.chunks_mut(stride).for_each(|row| inference_passes::add(row, bias));
        }
        let (rows, mut first) = (out.len().div_ceil(stride), 0);
        for [a, b] in &self.adapters {
            let outputs = b.len() / self.rank;
            let (mut thin, mut change) = (vec![0.0; rows * self.rank], vec![0.0; rows * outputs]);
            x.multiply(&a.matrices(self.columns), &mut thin, self.rank);
            thin.iter_mut().for_each(|value| *value *= self.scale);
            Factor::new(&thin, self.rank, &mut Vec::new()).multiply(&b.matrices(self.rank), &mut change, outputs);
            for (row, change) in out.chunks_mut(stride).zip(change.chunks(outputs)) {
                inference_passes::add(&mut row[first..], change);
            }
            first += outputs;
        }
    }
}

/// Computes attention's output `mixed` `[rows, q_dim]` from the queries in `qkv` and the cache. One job takes the queries
/// of some rows of one text that share a key head.
fn mix_values(config: &ModelConfig, qkv: &[f32], rows: &[Row], heads: &[&mut [HeadCache]], mixed: &mut [f32]) {
    let (hd, group) = (config.head_dim(), config.heads / config.kv_heads);
    let mut inputs = qkv.chunks_exact(qkv.len() / rows.len());
    let mut outputs = mixed.chunks_exact_mut(config.q_dim());
    let texts = rows.chunk_by(|one, next| one.text == next.text);
    let mut jobs = Vec::new();
    for rows in texts.flat_map(|rows| rows.chunks(QUERIES.div_ceil(group))) {
        let mut by_key_head = Vec::from_iter((0..config.kv_heads).map(|_| Vec::with_capacity(rows.len() * group)));
        for (row, (qkv, mixed)) in rows.iter().zip(inputs.by_ref().zip(outputs.by_ref())) {
            for (head, (query, out)) in qkv.chunks_exact(hd).zip(mixed.chunks_exact_mut(hd)).enumerate() {
                by_key_head[head / group].push(Query {
                    query,
                    slot: row.slot,
                    skipped: row.skipped.clone(),
                    out,
                });
            }
        }
        let each = heads[rows[0].text].iter().zip(by_key_head);
        jobs.extend(each.map(|(cache, mut queries)| move || cache.attend(&mut queries)));
    }
    run(jobs);
}

/// Applies LayerNorm if the norm has a bias, otherwise RMSNorm.
fn normalise(config: &ModelConfig, x: &[f32], norm: &Norm, out: &mut [f32]) {
    let (weight, eps) = (floats(&norm.weight), config.norm_eps as f32);
    match &norm.bias {
        Some(bias) => inference_passes::layer_norm(x, weight, floats(bias), eps, out),
        None => passes::rms_norm(x, weight, eps, out),
    }
}

fn empty_heads(config: &ModelConfig, layers: usize, slots: usize) -> Vec<HeadCache> {
    let heads = 0..layers * config.kv_heads;
    heads.map(|_| HeadCache::new(slots, config.head_dim())).collect()
}

/// Returns the cosine and the sine of each angle of RoPE, `[max_seq_len, hd / 2, 2]`, or `None` if positions are learned.
fn turns(model: &Model) -> Option<&[f32]> {
    model.ropes.first().map(|rope| floats(&rope.turns))
}

/// Returns the values of a dense tensor of fp32 in main memory.
fn floats(tensor: &Tensor) -> &[f32] {
    debug_assert!(tensor.numel() == 0 || host_slice(tensor).is_some());
    host_slice(tensor).unwrap_or_default()
}

/// Returns the first `len` values of a buffer, which grows if it must.
fn sized(buffer: &mut Vec<f32>, len: usize) -> &mut [f32] {
    buffer.resize(buffer.len().max(len), 0.0);
    &mut buffer[..len]
}
