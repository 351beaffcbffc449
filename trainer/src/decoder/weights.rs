//! Finds a decoder's parameters in the flat vectors of the model and of its adapters.

use std::ops::Range;

use tch::TchError;

use crate::model::{Entry, Layout, Model};

/// A matrix in a flat vector: its start and `[rows, columns]`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Matrix {
    pub at: usize,
    pub shape: [i64; 2],
}

impl Matrix {
    fn of(entry: &Entry) -> Option<Self> {
        let [rows, columns] = entry.shape[..] else {
            return None;
        };
        Some(Self {
            at: entry.offset,
            shape: [rows as i64, columns as i64],
        })
    }

    pub fn range(&self) -> Range<usize> {
        self.at..self.at + (self.shape[0] * self.shape[1]) as usize
    }
}

/// One product of a block. It may cover several matrices: queries, keys and values, or gate and up.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Linear {
    pub matrix: Matrix,
    /// Empty if there is no bias.
    pub bias: Range<usize>,
    /// One for each covered matrix if the model is frozen, otherwise none.
    pub adapters: Vec<Adapter>,
}

/// The two thin matrices that change some outputs of a [`Linear`].
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Adapter {
    pub a: Matrix,
    pub b: Matrix,
    pub first_output: i64,
    /// Its index among all adapters of the model.
    pub number: usize,
}

/// The parameters of one decoder block.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Block {
    pub norms: [Range<usize>; 2],
    /// The weights of the norms on queries and on keys, side by side. Empty without QK-norm.
    pub qk_norm: Range<usize>,
    pub qkv: Linear,
    pub out: Linear,
    pub gate_up: Linear,
    pub down: Linear,
}

/// The positions of all parameters. Those of adapters refer to their own flat vector.
pub(super) struct Weights {
    pub blocks: Vec<Block>,
    pub last_norm: Range<usize>,
    pub embedding: Matrix,
    pub head: Matrix,
}

impl Weights {
    /// Returns `None` if the model has other parameters, or if the matrices of one product do not lie side by side.
    pub fn find(model: &Model) -> Option<Self> {
        let (config, layout) = (model.config(), Layout::new(model.config()));
        let pairs = model.layout().entries.as_chunks().0.iter().enumerate();
        let mut pairs = pairs.filter(|_| model.lora().is_some());
        let mut block = |layer: usize| {
            let range = |parts: &[&str], kind: &str| {
                let names = parts.iter().map(|part| format!("model.layers.{layer}.{part}.{kind}"));
                joined(&layout, names)
            };
            let mut linear = |parts: &[&str], columns: usize| {
                let (all, mut adapters, mut first_output) = (range(parts, "weight")?, Vec::new(), 0);
                for (number, [a, b]) in pairs.by_ref().take(parts.len()) {
                    let (a, b) = (Matrix::of(a)?, Matrix::of(b)?);
                    adapters.push(Adapter {
                        a,
                        b,
                        first_output,
                        number,
                    });
                    first_output += b.shape[0];
                }
                Some(Linear {
                    matrix: Matrix {
                        at: all.start,
                        shape: [(all.len() / columns) as i64, columns as i64],
                    },
                    bias: range(parts, "bias").unwrap_or(0..0),
                    adapters,
                })
            };
            // The adapters lie in the order of these fields.
            Some(Block {
                norms: [
                    range(&["input_layernorm"], "weight")?,
                    range(&["post_attention_layernorm"], "weight")?,
                ],
                qk_norm: range(&["self_attn.q_norm", "self_attn.k_norm"], "weight").unwrap_or(0..0),
                qkv: linear(
                    &["self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj"],
                    config.dim,
                )?,
                out: linear(&["self_attn.o_proj"], config.q_dim())?,
                gate_up: linear(&["mlp.gate_proj", "mlp.up_proj"], config.dim)?,
                down: linear(&["mlp.down_proj"], config.ffn)?,
            })
        };
        let embedding = Matrix::of(layout.get("model.embed_tokens.weight")?)?;
        let found = Self {
            blocks: (0..config.layers).map(&mut block).collect::<Option<_>>()?,
            last_norm: joined(&layout, ["model.norm.weight".to_owned()])?,
            embedding,
            head: layout.get("lm_head.weight").map_or(Some(embedding), Matrix::of)?,
        };
        // An unknown bias or norm would be left out.
        (found.count() == layout.total).then_some(found)
    }

    /// Returns the number of parameters, without adapters.
    fn count(&self) -> usize {
        let of_block = |block: &Block| {
            let linears = [&block.qkv, &block.out, &block.gate_up, &block.down];
            let linears = linears.map(|linear| linear.matrix.range().len() + linear.bias.len());
            linears.iter().sum::<usize>() + block.norms[0].len() + block.norms[1].len() + block.qk_norm.len()
        };
        let tables = (1 + usize::from(self.head != self.embedding)) * self.embedding.range().len();
        self.blocks.iter().map(of_block).sum::<usize>() + self.last_norm.len() + tables
    }
}

/// The error of a pass that has got a model for which it is not written.
pub(super) fn unsupported() -> TchError {
    TchError::Shape("the hand-written pass does not support this model".to_owned())
}

/// Returns the range of these tensors together, if all of them exist and lie side by side.
fn joined(layout: &Layout, names: impl IntoIterator<Item = String>) -> Option<Range<usize>> {
    let mut entries = names.into_iter().map(|name| layout.get(&name));
    let first = entries.next()??;
    entries.try_fold(first.offset..first.offset + first.len, |all, next| {
        next.filter(|next| next.offset == all.end)
            .map(|next| all.start..all.end + next.len)
    })
}
