//! The model, and its forward pass for autograd.
//!
//! [`Model`] is a Llama decoder (RMSNorm, RoPE, grouped-query attention, SwiGLU), also with the biases of Qwen2 or the
//! norms of Qwen3. Or it is GPT-2 (LayerNorm, learned positions, GELU, biases everywhere).
//!
//! These blocks train GPT-2 and offloaded models by autograd, evaluate on a GPU, and are the reference of all tests. The
//! other families train by the hand-written pass of `decoder.rs`, which also generates on a GPU. A CPU generates and
//! evaluates by `model/inference/cpu.rs`. A captured graph (`model/graph.rs`) uses none of them.
//!
//! All parameters are views into one flat tensor, in the order of [`Layout`], which is split once per forward pass. The
//! gradient is therefore one flat tensor as well, and clipping, optimizer steps, hashes and the pseudo-gradient are
//! passes over flat memory. In a model with adapters (`lora.rs`), the flat tensor holds only the adapters.
//!
//! Shapes: `batch` sequences of `seq` tokens; `rows = batch * seq`; `dim` is the width of the residual stream; `heads`
//! and `kv_heads` have width `hd`, by default `dim / heads`; `ffn` is the width of the feed-forward layer; `vocab` is
//! the number of tokens.
//!
//! Sources, most of them by their number on arXiv: RMSNorm 1910.07467; RoPE 2104.09864, in Hugging Face's half-split
//! form (dimension i rotates with i + hd/2); GQA 2305.13245; SwiGLU 2002.05202; Llama 2302.13971; Qwen2 2407.10671;
//! Qwen3 2505.09388; GPT-2 Radford and others 2019; GELU 1606.08415.

use std::ops::Range;

use datasets::{NO_LOSS, STARTS};
use tch::{Device, Kind, Reduction, TchError, Tensor};

use crate::config::{ConfigError, Family, LoraConfig, ModelConfig, Precision, RopeScaling};
use crate::cpu::{host_slice, host_slice_mut, in_pairs, widened};
use crate::placement::{Frozen, Placement};
use crate::transfer::{host_vec, upload};

mod attention;
mod attention_mask;
mod base;
mod engine;
mod graph;
mod inference;
mod kv_cache;
mod layout;
mod lora;
#[cfg(test)]
mod reference;
mod source;
mod trimmed;
mod weight;

pub(crate) use attention::attend;
pub(crate) use attention_mask::{Positions, conversation_starts};
use base::Base;
use engine::Engine;
pub(crate) use inference::{Batch, Pass, log_probabilities_by};
use kv_cache::BlockCache;
pub(crate) use kv_cache::KvCache;
pub use layout::{Entry, Layout, init_flat};
pub(crate) use lora::{adapted_matrices, merge_rows};
pub use lora::{init_adapters, merge_adapters};
pub use source::FrozenModel;
pub(crate) use source::Source;
pub(crate) use trimmed::{Targets, Trimmed, learned, needed_positions};
pub(crate) use weight::{OutputHead, Weight};

/// Why a model could not be created, or could not take parameters.
#[derive(Debug, thiserror::Error)]
pub enum ModelError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The number of given parameters differs from the model's.
    #[error("{found} parameters given to a model of {expected}")]
    Length { expected: usize, found: usize },
    /// libtorch failed, for example for lack of memory.
    #[error("libtorch: {0}")]
    Torch(#[from] tch::TchError),
}

/// The error of asking a graph for what only a decoder has.
#[derive(Debug, thiserror::Error)]
#[error("this is a captured model, and only the built-in families have what is needed here")]
pub struct IsCaptured;

/// A decoder or a graph. Callers must first check shapes and tokens, as `local_round`, `eval` and `generate` do.
/// After that, its operations panic only if libtorch runs out of memory.
pub struct Model {
    /// The shape of a decoder. `None` for a graph.
    config: Option<ModelConfig>,
    layout: Layout,
    placement: Placement,
    /// All parameters, `[total]`. Autograd computes the gradient with respect to this one tensor.
    flat: Tensor,
    /// Lengths of the consecutive pieces of `flat` that the forward pass uses; see [`Layout::pieces`].
    splits: Vec<i64>,
    /// Rotation of queries and keys by position, on each device. Empty if positions are learned.
    ropes: Vec<Rope>,
    /// Tokens that the model never writes; see [`Self::exclude`].
    excluded: Vec<u32>,
    /// The frozen model, if the parameters are adapters, or if there are none ([`Self::in_place`]).
    base: Option<Base>,
    /// Runs the graph. `None` for a decoder.
    engine: Option<Engine>,
}

impl Model {
    /// Creates a model with all parameters zero.
    ///
    /// # Errors
    /// The configuration is out of bounds, or libtorch cannot use the device.
    pub fn new(config: &ModelConfig, placement: impl Into<Placement>) -> Result<Self, ModelError> {
        config.validate()?;
        Self::with_layout(config, Layout::new(config), None, placement.into())
    }

    /// Creates a model whose parameters are adapters, all zero, for the frozen parameters `base`. It stores the frozen
    /// matrices of the blocks in `precision`.
    ///
    /// # Errors
    /// As for [`Self::new`], or `base` belongs to another model.
    pub fn with_adapters(
        config: &ModelConfig,
        lora: LoraConfig,
        base: &[f32],
        precision: Precision,
        placement: impl Into<Placement>,
    ) -> Result<Self, ModelError> {
        must_adapt(config, lora, base.len())?;
        let placement = placement.into().with_frozen(Frozen::Expanded);
        let frozen = Base::zeros(config, Some(lora), precision.kind(), &placement)?;
        frozen.copy_from(base)?;
        Self::with_layout(config, Layout::of_adapters(config, lora), Some(frozen), placement)
    }

    /// Creates adapters, all zero, for a model of which only the part that the placement names is held in memory.
    ///
    /// # Errors
    /// As for [`Self::with_adapters`], or the model's files cannot be read.
    pub fn adapting(
        config: &ModelConfig,
        lora: LoraConfig,
        source: &FrozenModel,
        precision: Precision,
        placement: Placement,
    ) -> Result<Self, ModelError> {
        must_adapt(
            config,
            lora,
            source.0.tensors().last().map_or(0, |(range, _)| range.end),
        )?;
        let mut frozen = Base::zeros(config, Some(lora), precision.kind(), &placement)?;
        frozen.read_from(source, config, &placement)?;
        Self::with_layout(config, Layout::of_adapters(config, lora), Some(frozen), placement)
    }

    /// Creates a model on the CPU that computes with the weights of `source` where they are, in their encoding. It can only
    /// generate and evaluate, and reads at most `context` tokens at once.
    ///
    /// # Errors
    /// As for [`Self::new`], or `source` belongs to another model, or its files cannot be read.
    #[doc(hidden)]
    pub fn in_place(config: &ModelConfig, source: &FrozenModel, context: usize) -> Result<Self, ModelError> {
        let tensors = source.0.tensors();
        let bytes = tensors
            .iter()
            .map(|(range, encoding)| encoding.bytes_of(range.len()) as u64);
        let placement = Placement::from(Device::Cpu).with_frozen(Frozen::Packed {
            file_bytes: bytes.sum(),
        });
        Self::only_frozen(config, source, context, Kind::Float, placement)
    }

    /// Creates a model that holds the matrices of `source` on a GPU in bf16, and generates in that precision. It reads at most
    /// `context` tokens at once. [`generates_in_bf16`](crate::backend::generates_in_bf16) must allow it.
    ///
    /// # Errors
    /// As for [`Self::in_place`].
    pub fn in_bf16(
        config: &ModelConfig,
        source: &FrozenModel,
        context: usize,
        gpu: Device,
    ) -> Result<Self, ModelError> {
        Self::only_frozen(config, source, context, Kind::BFloat16, gpu.into())
    }

    fn only_frozen(
        config: &ModelConfig,
        source: &FrozenModel,
        context: usize,
        kind: Kind,
        placement: Placement,
    ) -> Result<Self, ModelError> {
        config.validate()?;
        must_have(config, source.0.tensors().last().map_or(0, |(range, _)| range.end))?;
        let mut frozen = Base::zeros(config, None, kind, &placement)?;
        frozen.read_from(source, config, &placement)?;
        let shortened = ModelConfig {
            max_seq_len: config.max_seq_len.min(context),
            ..config.clone()
        };
        Self::with_layout(&shortened, Layout::default(), Some(frozen), placement)
    }

    fn with_layout(
        config: &ModelConfig,
        layout: Layout,
        base: Option<Base>,
        placement: Placement,
    ) -> Result<Self, ModelError> {
        let flat = placement.zeros(layout.total, Kind::Float)?.set_requires_grad(true);
        let rotating = placement.devices().iter().filter(|_| config.family.has_rope());
        Ok(Self {
            config: Some(config.clone()),
            splits: layout.pieces().iter().map(|piece| piece.len() as i64).collect(),
            layout,
            flat,
            ropes: rotating.map(|device| Rope::new(config, *device)).collect(),
            placement,
            excluded: Vec::new(),
            base,
            engine: None,
        })
    }

    /// Excludes tokens: the model never writes them, and checks of generated texts refuse them. This is for ids that
    /// stand for no text; many embeddings have more rows than there are tokens. Losses still include the logits of
    /// excluded tokens, as in `transformers`.
    pub fn exclude(&mut self, tokens: Vec<u32>) {
        self.excluded = tokens;
    }

    pub(crate) fn excluded(&self) -> &[u32] {
        &self.excluded
    }

    /// Returns the settings of the adapters, if the model has any.
    pub(crate) fn lora(&self) -> Option<LoraConfig> {
        self.base.as_ref()?.lora
    }

    /// Returns whether the decoder's own parameters are frozen, with adapters or without.
    pub(crate) fn is_frozen(&self) -> bool {
        self.base.is_some()
    }

    /// Returns whether [`Self::in_bf16`] has made this model.
    pub(crate) fn is_in_bf16(&self) -> bool {
        self.base
            .as_ref()
            .is_some_and(|base| base.lora.is_none() && base.kind == Kind::BFloat16)
    }

    /// Returns one frozen tensor or several neighbours, by their range in [`Layout::new`]. `None` without adapters.
    pub(crate) fn frozen(&self, range: Range<usize>, kind: Kind) -> Result<Option<Tensor>, TchError> {
        self.base
            .as_ref()
            .map(|base| base.weight(&range)?.values(kind))
            .transpose()
    }

    /// See [`FrozenModel::has_changed`].
    pub fn has_changed_files(&self) -> bool {
        self.base.as_ref().is_some_and(Base::has_changed)
    }

    /// Returns norms or biases in fp32, by their range in [`Layout::new`].
    pub(crate) fn vector(&self, range: Range<usize>) -> Result<Tensor, TchError> {
        match self.frozen(range.clone(), Kind::Float)? {
            Some(frozen) => Ok(frozen),
            None => self.flat().f_narrow(0, range.start as i64, range.len() as i64),
        }
    }

    /// Returns the shape of a decoder.
    ///
    /// # Errors
    /// The model is a graph.
    pub fn decoder(&self) -> Result<&ModelConfig, IsCaptured> {
        self.config.as_ref().ok_or(IsCaptured)
    }

    /// Returns [`Self::decoder`] within the passes of a decoder, which no graph enters.
    pub(crate) fn config(&self) -> &ModelConfig {
        or_panic(self.decoder())
    }

    pub fn vocab_size(&self) -> usize {
        self.outline()
            .map_or_else(|| self.config().vocab_size, |outline| outline.vocab_size)
    }

    /// Returns the most tokens that the model reads at once.
    pub fn context(&self) -> usize {
        self.outline()
            .map_or_else(|| self.config().max_seq_len, |outline| outline.seq_len)
    }

    /// Position of each tensor in the flat vector.
    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    pub fn placement(&self) -> &Placement {
        &self.placement
    }

    /// The device that computes, or the first of them.
    pub fn device(&self) -> Device {
        self.placement.devices()[0]
    }

    /// Replaces all parameters.
    pub fn load_flat(&mut self, params: &[f32]) -> Result<(), ModelError> {
        if params.len() != self.layout.total {
            return Err(ModelError::Length {
                expected: self.layout.total,
                found: params.len(),
            });
        }
        if let Some(own) = host_slice_mut(self.flat_mut()) {
            in_pairs(own, params, |own, param| *own = param);
            return Ok(());
        }
        Ok(upload(params, &self.flat)?)
    }

    /// Returns a copy of all parameters, in the order of [`Layout`].
    pub fn read_flat(&self) -> Vec<f32> {
        host_vec(&self.flat)
    }

    /// Returns a view of all parameters, without a gradient.
    pub(crate) fn flat(&self) -> Tensor {
        self.flat.detach()
    }

    /// Returns the lengths of the pieces that the forward pass uses; see [`Layout::pieces`].
    pub(crate) fn splits(&self) -> &[i64] {
        &self.splits
    }

    /// Returns the cosine and the sine of each angle of the rotation, `[max_seq_len, hd / 2, 2]`, or `None` if positions are
    /// learned.
    pub(crate) fn turns(&self) -> Option<Tensor> {
        Some(self.ropes.first()?.turns.squeeze_dim(1))
    }

    /// Returns rotated keys `[.., hd]` in fp32, as they would be `distance` positions earlier. Dimension i rotates with
    /// i + hd / 2. The model must have RoPE.
    pub(crate) fn rotate_halves_back(&self, keys: &Tensor, distance: i64) -> Tensor {
        let pairs = self.ropes[0].rotate_back(&in_rotated_pairs(&keys.unflatten(-1, [2, -1])), distance);
        pairs.unflatten(-1, [-1, 2]).transpose(-1, -2).flatten(-2, -1)
    }

    /// Returns the tensor of all parameters, which the optimizer changes in place.
    pub(crate) fn flat_mut(&mut self) -> &mut Tensor {
        self.touch();
        &mut self.flat
    }

    /// Runs `read` on the parameters. Copies them only if they are not in host memory.
    pub fn with_flat<R>(&self, read: impl FnOnce(&[f32]) -> R) -> R {
        if let Some(own) = host_slice(&self.flat) {
            return read(own);
        }
        read(&self.read_flat())
    }

    /// Runs `work` on the pseudo-gradient: `agreed` minus the model's parameters. On a CPU the pseudo-gradient takes
    /// the place of the parameters, so the caller must load new ones before it uses the model again.
    pub fn with_pseudo_gradient<R>(&mut self, agreed: &[f32], work: impl FnOnce(&mut [f32]) -> R) -> R {
        let subtracted = |local: &mut [f32]| {
            subtract_from(agreed, local);
            work(local)
        };
        match host_slice_mut(self.flat_mut()) {
            Some(local) => subtracted(local),
            None => subtracted(&mut self.read_flat()),
        }
    }

    /// Returns the mean cross-entropy in nats per token, over the tokens that the model is trained to predict. `tokens`
    /// is `[batch, seq + 1]`, i64. Each is below `vocab_size`, apart from the bit [`NO_LOSS`], which marks a token that
    /// the model is not trained to predict.
    pub fn loss(&self, tokens: &Tensor) -> Tensor {
        let (inputs, targets) = inputs_and_targets(tokens);
        let logits = self.logits(&inputs); // [batch, seq, vocab]
        let logits = logits.view([-1, self.vocab_size() as i64]); // [rows, vocab]
        logits.cross_entropy_loss(&targets, None::<&Tensor>, Reduction::Mean, -1, 0.0)
    }

    /// Returns the logits of the next token at every position, `[batch, seq, vocab]`. `tokens` is `[batch, seq]`, i64,
    /// below `vocab_size`; `seq` is at most `max_seq_len`.
    pub fn logits(&self, tokens: &Tensor) -> Tensor {
        or_panic(self.logits_by_row(tokens)).view([tokens.size()[0], tokens.size()[1], -1])
    }

    /// Returns [`Self::logits`] as `[rows, vocab]`.
    fn logits_by_row(&self, tokens: &Tensor) -> Result<Tensor, TchError> {
        if self.engine.is_none() {
            let (x, head) = self.hidden(tokens, &Positions::first(tokens.size()[1]), None, Kind::Float)?;
            return head.logits(&x);
        }
        let mut logits = Vec::new();
        for sequence in Vec::<Vec<i64>>::try_from(tokens.f_to_device(Device::Cpu)?)? {
            let ids: Vec<u32> = sequence.into_iter().map(|id| id as u32).collect();
            logits.push(self.graph_logits(&mut Default::default(), &ids, 0, Precision::Fp32)?);
        }
        Tensor::f_cat(&logits, 0)
    }

    /// Splits the flat parameters into the pieces that the forward pass uses. One split is cheap for autograd: it
    /// concatenates the gradients of all pieces once. For separate views it would create a gradient of full length
    /// each.
    fn pieces(&self) -> Vec<Tensor> {
        match self.splits.is_empty() {
            true => Vec::new(),
            false => self.flat.split_with_sizes(&self.splits, 0),
        }
    }

    /// Returns [`Self::pieces`] without gradients.
    fn detached_pieces(&self) -> Vec<Tensor> {
        self.pieces().iter().map(Tensor::detach).collect()
    }

    /// Runs all blocks. Returns the hidden states after the last norm, `[rows, dim]`, and the output head, `[vocab,
    /// dim]`.
    ///
    /// `tokens` is as in [`Self::logits`]. With a `cache`, they continue the cached text, and their keys and values are
    /// added to the cache. Matrix products and attention use the working precision
    /// `kind`; residual stream, norms and rotation use single precision.
    fn hidden(
        &self,
        tokens: &Tensor,
        positions: &Positions,
        cache: Option<&mut KvCache>,
        kind: Kind,
    ) -> Result<(Tensor, OutputHead), TchError> {
        let pieces = &self.pieces();
        let x = self.embed(
            &self.weights(pieces, Stage::Embedding)?.on(self.device())?,
            tokens,
            positions,
        )?;
        let (x, head) = self.hidden_after(pieces, x, positions, cache, kind)?;
        Ok((x, OutputHead::new(&head, self.config().dim, kind)?))
    }

    /// Does the same as [`Self::hidden`], from the embedding's output `x` on. `pieces` come from [`Self::pieces`].
    pub(crate) fn hidden_after(
        &self,
        pieces: &[Tensor],
        mut x: Tensor,
        positions: &Positions,
        mut cache: Option<&mut KvCache>,
        kind: Kind,
    ) -> Result<(Tensor, Weight), TchError> {
        let weights = |stage| self.weights(pieces, stage)?.on(self.device());
        for block in 0..self.config().layers {
            let cached = cache.as_mut().map(|cache| &mut cache.blocks[block]);
            x = self.block(&weights(Stage::Block(block))?, &x, positions, cached, kind);
        }
        Ok(self.head(&weights(Stage::Head)?, &x, kind))
    }

    /// Returns the input of the first block, `[rows, dim]`.
    pub(crate) fn embed(&self, weights: &Weights, tokens: &Tensor, positions: &Positions) -> Result<Tensor, TchError> {
        let (seq, dim) = (tokens.size()[1], self.config().dim as i64);
        let mut parts = self.parts(weights);
        let mut table = || parts.matrix(dim, Kind::Float);
        let x = match &self.base {
            Some(base) => base.embed(&tokens.reshape([-1]), self.config().dim)?,
            None => Tensor::embedding(&table(), &tokens.reshape([-1]), -1, false, false),
        };
        Ok(match self.ropes.first() {
            Some(_) => x,
            None => (x.view([-1, seq, dim]) + positions.rows_of(&table())).view([-1, dim]),
        })
    }

    /// Runs one block on `x` `[rows, dim]`, which has these `positions` of each sequence.
    pub(crate) fn block(
        &self,
        weights: &Weights,
        x: &Tensor,
        positions: &Positions,
        cached: Option<&mut BlockCache>,
        kind: Kind,
    ) -> Tensor {
        let c = self.config();
        let mut parts = self.parts(weights);
        let vectors = parts.vectors(c.family);
        let (seq, heads) = (positions.seq, (c.heads + 2 * c.kv_heads) as i64);
        let qkv = parts.linear(&self.norm(x, &vectors.attention_norm), &vectors.qkv_bias, kind);
        let qkv = qkv.view([-1, seq, heads, c.head_dim() as i64]);
        let mixed = self.attention(&qkv, &vectors, positions, cached); // [rows, heads * hd]
        let x = x + parts.linear(&mixed, &vectors.o_bias, kind); // [rows, dim]
        let normed = self.norm(&x, &vectors.mlp_norm).to_kind(kind); // [rows, dim]
        let mut up = || parts.linear(&normed, &vectors.up_bias, kind);
        // Computes `silu(gate) * up`, or GELU for GPT-2. Gate and up are separate products. A joint product would
        // make the backward pass copy the gradients of both halves into one tensor.
        let inner = match c.family.facts().has_gate {
            true => up().silu() * up(),
            false => up().gelu("tanh"),
        }; // [rows, ffn]
        x + parts.linear(&inner, &vectors.down_bias, kind) // [rows, dim]
    }

    /// Returns the normalised output `x` of the last block, and the output head, `[vocab, dim]`.
    pub(crate) fn head(&self, weights: &Weights, x: &Tensor, kind: Kind) -> (Tensor, Weight) {
        let mut parts = self.parts(weights);
        let hidden = self.norm(x, &parts.norm(self.config().family)).to_kind(kind);
        (hidden, parts.weight())
    }

    /// Returns the indices of the pieces that a stage uses.
    pub(crate) fn pieces_of(&self, stage: Stage) -> Vec<usize> {
        match (&self.base, stage) {
            (None, _) => stage.pieces(self.config(), self.splits.len()),
            (Some(_), Stage::Block(block)) => share_of(0..self.splits.len(), block, self.config().layers).collect(),
            (Some(_), _) => Vec::new(),
        }
    }

    /// Selects the parameters of one stage. `pieces` come from [`Self::pieces`].
    pub(crate) fn weights(&self, pieces: &[Tensor], stage: Stage) -> Result<Weights, TchError> {
        let frozen = self.base.iter().flat_map(|base| {
            // `Base::embed` finds the rows of the token embedding by itself.
            let skipped = usize::from(matches!(stage, Stage::Embedding));
            let indices = stage.pieces(self.config(), base.pieces.len()).into_iter().skip(skipped);
            indices.map(|i| base.weight(&base.pieces[i]))
        });
        Ok(Weights {
            stage,
            trained: self
                .pieces_of(stage)
                .iter()
                .map(|i| pieces[*i].shallow_clone())
                .collect(),
            frozen: frozen.collect::<Result<_, _>>()?,
        })
    }

    fn parts<'a>(&self, weights: &'a Weights) -> Pieces<'a> {
        let own: Vec<Weight> = match &self.base {
            None => weights
                .trained
                .iter()
                .map(Tensor::shallow_clone)
                .map(Weight::Plain)
                .collect(),
            Some(_) => weights.frozen.iter().map(Weight::shallow_clone).collect(),
        };
        Pieces {
            weights: own.into_iter(),
            adapters: self.lora().map(|lora| (weights.trained.iter(), lora)),
        }
    }

    /// Computes causal grouped-query attention and returns `[rows, heads * hd]`. `qkv` is
    /// `[batch, seq, heads + 2 kv_heads, hd]`, at these `positions`; `cached` holds keys and values of the
    /// positions before.
    fn attention(
        &self,
        qkv: &Tensor,
        vectors: &Vectors,
        positions: &Positions,
        cached: Option<&mut BlockCache>,
    ) -> Tensor {
        let [q, mut k, mut v] = self.split_heads(qkv, vectors, positions);
        if let Some(cached) = cached {
            [k, v] = cached.with([k, v], positions);
        }
        attend([q, k, v], positions)
    }

    /// Returns queries, keys and values, `[batch, heads, seq, hd]` each. Queries and keys are normalised and rotated.
    ///
    /// Their conversion to fp32 also puts the two numbers of each rotated pair side by side, so that one complex product
    /// rotates them. They stay in that order, because it does not change the product of a query and a key.
    fn split_heads(&self, qkv: &Tensor, vectors: &Vectors, positions: &Positions) -> [Tensor; 3] {
        let heads = [self.config().heads, self.config().kv_heads, self.config().kv_heads].map(|count| count as i64);
        let Some(rope) = self.ropes.iter().find(|rope| rope.turns.device() == qkv.device()) else {
            let parts = qkv.split_with_sizes(heads, 2);
            return [0, 1, 2].map(|i| parts[i].transpose(1, 2));
        };
        let halves = qkv.unflatten(3, [2, -1]).split_with_sizes(heads, 2); // [batch, seq, heads, 2, hd / 2]
        let [q, k] = [0, 1].map(|i| {
            let mut x = in_rotated_pairs(&halves[i]); // [batch, seq, heads, hd]
            if let Some(norms) = &vectors.qk_norm {
                x = self.rms_norm(&x, &in_rotated_pairs(&norms[i].view([2, -1])));
            }
            rope.rotate(&x, positions).to_kind(qkv.kind())
        });
        [q, k, halves[2].flatten(3, 4)].map(|x| x.transpose(1, 2))
    }

    /// Normalises the last axis: LayerNorm if the norm has a bias, otherwise RMSNorm.
    fn norm(&self, x: &Tensor, norm: &Norm) -> Tensor {
        match &norm.bias {
            None => self.rms_norm(x, &norm.weight),
            Some(bias) => x.layer_norm(
                norm.weight.size(),
                Some(&norm.weight),
                Some(bias),
                self.config().norm_eps,
                true,
            ),
        }
    }

    /// Computes `x / sqrt(mean(x^2) + eps) * weight` over the last axis.
    fn rms_norm(&self, x: &Tensor, weight: &Tensor) -> Tensor {
        x.rms_norm(weight.size(), Some(weight), self.config().norm_eps)
    }
}

#[cfg(test)]
impl Model {
    /// Returns the loss of [`Model::loss`] and its gradient, from the logits of all rows at once and a single autograd
    /// graph. Tests compare the faster code with it.
    pub(crate) fn loss_and_gradient(&self, tokens: &Tensor) -> Result<(Tensor, Tensor), tch::TchError> {
        let loss = self.loss(tokens);
        let mut gradients = Tensor::f_run_backward(&[&loss], &[&self.flat], false, false)?;
        Ok((loss.detach(), gradients.swap_remove(0)))
    }
}

/// Checks the settings of adapters, and that their frozen model has the right number of parameters.
fn must_adapt(config: &ModelConfig, lora: LoraConfig, found: usize) -> Result<(), ModelError> {
    config.validate()?;
    lora.validate_with(config)?;
    must_have(config, found)
}

/// Checks that a model has `found` parameters.
fn must_have(config: &ModelConfig, found: usize) -> Result<(), ModelError> {
    let expected = config.param_count();
    if expected != found {
        return Err(ModelError::Length { expected, found });
    }
    Ok(())
}

/// Panics as libtorch's operators do, so that callers catch all failures of a device in one way.
pub(crate) fn or_panic<T>(result: Result<T, impl std::fmt::Debug>) -> T {
    result.unwrap_or_else(|error| panic!("{error:?}"))
}

/// Returns sequences of `columns` tokens as an i64 tensor `[sequences, columns]`.
pub(crate) fn token_tensor(sequences: &[Vec<u32>], columns: usize, device: Device) -> Tensor {
    let tokens: Vec<i64> = sequences.iter().flatten().map(|&token| i64::from(token)).collect();
    Tensor::from_slice(&tokens)
        .view([-1, columns as i64])
        .to_kind(Kind::Int64)
        .to_device(device)
}

/// Splits `tokens` `[batch, seq + 1]` into the model's inputs, `[batch, seq]`, and its targets, `[rows]`: the token
/// after each input. Targets that the model is not trained to predict become -1.
fn inputs_and_targets(tokens: &Tensor) -> (Tensor, Tensor) {
    let seq = tokens.size()[1] - 1;
    let inputs = tokens.narrow(1, 0, seq).bitwise_and(i64::from(!(NO_LOSS | STARTS)));
    let targets = tokens.narrow(1, 1, seq).reshape([-1]);
    let is_given = targets.ge(i64::from(NO_LOSS));
    (inputs, targets.masked_fill(&is_given, -1))
}

/// Computes `x W^T`, plus the bias if there is one, in the working precision `kind`.
fn linear(x: &Tensor, weight: &Tensor, bias: &Option<Tensor>, kind: Kind) -> Tensor {
    let [x, weight] = [x, weight].map(|factor| widened(&factor.to_kind(kind)));
    let y = match bias {
        None => x.matmul(&weight.tr()),
        Some(bias) => widened(&bias.to_kind(kind)).addmm(&x, &weight.tr()),
    };
    y.to_kind(kind)
}

struct Norm {
    weight: Tensor,
    bias: Option<Tensor>,
}

/// The norms and biases of one block; `None` if the family has no such parameter.
struct Vectors {
    attention_norm: Norm,
    mlp_norm: Norm,
    /// Norms of each head's query and key, `[hd]`.
    qk_norm: Option<[Tensor; 2]>,
    /// Biases of queries, keys and values, `[(heads + 2 kv_heads) hd]`.
    qkv_bias: Option<Tensor>,
    o_bias: Option<Tensor>,
    up_bias: Option<Tensor>,
    down_bias: Option<Tensor>,
}

/// A part of the forward pass.
#[derive(Clone, Copy)]
pub(crate) enum Stage {
    Embedding,
    Block(usize),
    /// The last norm and the output head.
    Head,
}

/// The parameters of one stage, each as a flat piece.
pub(crate) struct Weights {
    pub stage: Stage,
    pub trained: Vec<Tensor>,
    /// Empty unless the trained pieces are adapters.
    pub frozen: Vec<Weight>,
}

impl Weights {
    /// Copies the pieces to `device`, unless they are there.
    fn on(mut self, device: Device) -> Result<Self, TchError> {
        for piece in &mut self.trained {
            *piece = piece.f_to_device(device)?;
        }
        for piece in &mut self.frozen {
            *piece = piece.map(|tensor| tensor.f_to_device(device))?;
        }
        Ok(self)
    }

    /// Expands the packed matrices of a block, so that several micro-batches can share that work.
    pub(crate) fn expand_block(&mut self, kind: Kind) -> Result<(), TchError> {
        for piece in &mut self.frozen {
            if matches!((self.stage, &piece), (Stage::Block(_), Weight::Packed(_))) {
                *piece = Weight::Plain(piece.values(kind)?);
            }
        }
        Ok(())
    }
}

impl Stage {
    /// Returns how many of this stage's pieces are factors of matrix products. They are its last pieces.
    pub(crate) fn matrices(self, config: &ModelConfig) -> usize {
        match self {
            Self::Embedding => 0,
            Self::Block(_) => 4 + usize::from(config.family.facts().has_gate),
            Self::Head => 1,
        }
    }

    /// Returns the indices of this stage's pieces among `all` pieces of [`Layout::pieces`].
    fn pieces(self, config: &ModelConfig, all: usize) -> Vec<usize> {
        let (family, layers) = (config.family, config.layers);
        let head = usize::from(!config.tied_embeddings);
        let first_vector = head + 1 + usize::from(!family.has_rope());
        let first_matrix = all - layers * Self::Block(0).matrices(config);
        let last_norm = first_matrix - 1 - usize::from(family.facts().has_biases_everywhere);
        match self {
            Self::Embedding => (0..1).chain(head + 1..first_vector).collect(),
            Self::Block(block) => {
                let vectors = share_of(first_vector..last_norm, block, layers);
                vectors.chain(share_of(first_matrix..all, block, layers)).collect()
            }
            Self::Head => (last_norm..first_matrix).chain([head]).collect(),
        }
    }
}

/// Divides `pieces` evenly among `layers` blocks, and returns those of one block.
fn share_of(pieces: Range<usize>, block: usize, layers: usize) -> Range<usize> {
    let each = pieces.len() / layers;
    pieces.start + block * each..pieces.start + (block + 1) * each
}

/// The pieces of one stage, in order.
struct Pieces<'a> {
    weights: std::vec::IntoIter<Weight>,
    /// `A` and `B` of each adapter in turn.
    adapters: Option<(std::slice::Iter<'a, Tensor>, LoraConfig)>,
}

impl<'a> Pieces<'a> {
    /// Returns the next piece.
    fn weight(&mut self) -> Weight {
        self.weights
            .next()
            .unwrap_or_else(|| unreachable!("pieces() names every part"))
    }

    fn vector(&mut self) -> Tensor {
        or_panic(self.weight().values(Kind::Float))
    }

    /// Returns the next piece as a matrix with `columns` columns.
    fn matrix(&mut self, columns: i64, kind: Kind) -> Tensor {
        or_panic(self.weight().values(kind)).view([-1, columns])
    }

    /// Multiplies `x` by the next matrix and its adapters; see [`linear`].
    fn linear(&mut self, x: &Tensor, bias: &Option<Tensor>, kind: Kind) -> Tensor {
        let x = &x.to_kind(kind);
        let y = linear(x, &self.matrix(x.size()[1], kind), bias, kind);
        let Some((_, lora)) = self.adapters else {
            return y;
        };
        let (rank, mut changes) = (lora.rank as i64, Vec::new());
        for [a, b] in self.adapters(y.size()[1]) {
            let thin = linear(x, &a.view([rank, -1]), &None, kind) * lora.scale(); // [rows, rank]
            changes.push(linear(&thin, &b.view([-1, rank]), &None, kind));
        }
        match &changes[..] {
            [change] => y + change,
            _ => y + Tensor::cat(&changes, 1),
        }
    }

    /// Returns `A` and `B` of the adapters of the next matrix. The joint matrix of q, k and v may have three, each for some
    /// of its `outputs`.
    fn adapters(&mut self, outputs: i64) -> Vec<[&'a Tensor; 2]> {
        let (mut found, mut covered) = (Vec::new(), 0);
        while covered < outputs
            && let Some((adapters, lora)) = &mut self.adapters
            && let (Some(a), Some(b)) = (adapters.next(), adapters.next())
        {
            covered += b.size()[0] / lora.rank as i64;
            found.push([a, b]);
        }
        found
    }

    fn norm(&mut self, family: Family) -> Norm {
        Norm {
            weight: self.vector(),
            bias: family.facts().has_biases_everywhere.then(|| self.vector()),
        }
    }

    /// Returns the vectors of one block, in the order of the layout's `block_vectors`.
    fn vectors(&mut self, family: Family) -> Vectors {
        let everywhere = family.facts().has_biases_everywhere;
        Vectors {
            attention_norm: self.norm(family),
            mlp_norm: self.norm(family),
            qk_norm: family.facts().has_qk_norm.then(|| [self.vector(), self.vector()]),
            qkv_bias: family.facts().has_qkv_bias.then(|| self.vector()),
            o_bias: everywhere.then(|| self.vector()),
            up_bias: everywhere.then(|| self.vector()),
            down_bias: everywhere.then(|| self.vector()),
        }
    }
}

/// Copies `halves` `[.., 2, hd / 2]` to `[.., hd]` in fp32, and takes numbers from the two halves in turn.
fn in_rotated_pairs(halves: &Tensor) -> Tensor {
    let pairs = halves.transpose(-1, -2);
    let mut copy = Tensor::empty(pairs.size(), (Kind::Float, pairs.device()));
    copy.copy_(&pairs);
    copy.flatten(-2, -1)
}

/// Rotary position embedding.
struct Rope {
    /// The cosine and the sine of each angle, `[max_seq_len, 1, hd / 2, 2]`.
    turns: Tensor,
}

impl Rope {
    /// Computes the table up to `max_seq_len` in double precision.
    fn new(config: &ModelConfig, device: Device) -> Self {
        let frequencies = frequencies(config);
        let mut turns = Vec::with_capacity(config.max_seq_len * config.head_dim());
        for position in 0..config.max_seq_len {
            let angles = frequencies.iter().map(|frequency| position as f64 * frequency);
            turns.extend(angles.flat_map(|angle| [angle.cos() as f32, angle.sin() as f32]));
        }
        let shape = [config.max_seq_len as i64, 1, -1, 2];
        Self {
            turns: Tensor::from_slice(&turns).view(shape).to_device(device),
        }
    }

    /// Rotates `x` `[batch, seq, heads, hd]`, which comes from [`in_rotated_pairs`].
    fn rotate(&self, x: &Tensor, positions: &Positions) -> Tensor {
        let turns = match positions.of_tokens() {
            None => self.turns.narrow(0, 0, x.size()[1]), // [seq, 1, hd / 2, 2]
            Some(each) => self
                .turns
                .index_select(0, &each.reshape([-1]))
                .unflatten(0, each.size()),
        };
        turned(x, &turns)
    }

    /// Returns rotated keys `[.., hd]` in fp32, as they would be `distance` positions earlier.
    fn rotate_back(&self, keys: &Tensor, distance: i64) -> Tensor {
        let forward = self.turns.select(0, distance); // [1, hd / 2, 2]
        let back = Tensor::stack(&[forward.select(2, 0), forward.select(2, 1).neg()], 2);
        turned(&keys.to_kind(Kind::Float), &back)
    }
}

/// Multiplies the pairs of `x` `[.., hd]` by `turns` `[.., hd / 2, 2]`, both as complex numbers.
fn turned(x: &Tensor, turns: &Tensor) -> Tensor {
    let rotated = x.unflatten(-1, [-1, 2]).view_as_complex() * turns.view_as_complex();
    rotated.view_as_real().flatten(-2, -1)
}

/// Returns the angle in radians by which RoPE rotates each of the `hd / 2` pairs per position: `rope_theta^(-2i/hd)`,
/// scaled as configured.
pub(crate) fn frequencies(config: &ModelConfig) -> Vec<f64> {
    let hd = config.head_dim();
    let plain = (0..hd / 2).map(|pair| config.rope_theta.powf(-2.0 * pair as f64 / hd as f64));
    match config.rope_scaling {
        None => plain.collect(),
        Some(scaling) => plain.map(|frequency| scaled_frequency(frequency, scaling)).collect(),
    }
}

/// Applies RoPE scaling to the frequency of one pair.
fn scaled_frequency(frequency: f64, scaling: RopeScaling) -> f64 {
    match scaling {
        RopeScaling::Linear { factor } => frequency / factor,
        RopeScaling::Llama3 {
            factor,
            low_freq_factor: low,
            high_freq_factor: high,
            original_max_position_embeddings: original,
        } => {
            // `turns` is the number of full rotations within the original length. Pairs with many rotations (short
            // wavelengths) keep their frequency. The frequency of pairs with few rotations is divided by `factor`.
            let turns = original as f64 * frequency / std::f64::consts::TAU;
            let kept = ((turns - low) / (high - low)).clamp(0.0, 1.0);
            kept * frequency + (1.0 - kept) * frequency / factor
        }
    }
}

/// Replaces `local` by `agreed - local`.
fn subtract_from(agreed: &[f32], local: &mut [f32]) {
    in_pairs(local, agreed, |local, agreed| *local = agreed - *local);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn llama3_stretches_long_waves_only() {
        let config = ModelConfig {
            dim: 2048,
            heads: 32,
            rope_theta: 500_000.0,
            ..ModelConfig::demo()
        };
        let scaled = ModelConfig {
            rope_scaling: Some(RopeScaling::Llama3 {
                factor: 32.0,
                low_freq_factor: 1.0,
                high_freq_factor: 4.0,
                original_max_position_embeddings: 8192,
            }),
            ..config.clone()
        };
        let factors: Vec<f64> = frequencies(&config)
            .iter()
            .zip(frequencies(&scaled))
            .map(|(plain, scaled)| plain / scaled)
            .collect();
        // Wavelengths are 2 pi rope_theta^(i/32). They pass 8192/4 after pair 14 and 8192/1 after pair 17.
        assert!(factors[..=14].iter().all(|&factor| factor == 1.0), "{factors:?}");
        assert!(
            factors[15..=17].iter().all(|&factor| 1.0 < factor && factor < 32.0),
            "{factors:?}"
        );
        assert!(
            factors[18..].iter().all(|&factor| (factor - 32.0).abs() < 1e-9),
            "{factors:?}"
        );
    }
}
