//! Attention on a processor. It keeps queries, keys and values ordered by head, in buffers that it allocates once.

use tch::Tensor;

use crate::cpu::attention::{self, Qkv, heads_to_rows, rows_to_heads};
use crate::cpu::passes::{Heads, join_heads, split_heads};
use crate::cpu::{Buffer, Number, elements, elements_mut, qk_norm};
use crate::kernels::interface::{Attention, AttentionShape, Result};
use crate::transfer::host_vec;

/// The tensors that a block keeps for its backward pass.
struct Activations<N> {
    /// Queries and keys already have their rotary embedding.
    qkv: Qkv<N>,
    /// Queries and keys before QK-norm. Empty without it.
    raw_qk: Buffer<f32>,
    /// Logarithms of the softmax sums, `[batch, heads, seq]`.
    lse: Buffer<f32>,
    /// The output, `[rows, q_dim]`.
    mixed: Buffer<N>,
}

pub(super) struct CpuAttention<N> {
    shape: AttentionShape,
    /// The sizes of the batch in work.
    h: Heads,
    rows: usize,
    /// Cosines and sines, as [`split_heads`] takes them.
    tables: [Vec<f32>; 2],
    blocks: attention::Attention<N>,
    sets: Vec<Activations<N>>,
    /// The output or its gradient, ordered by head: `[batch, heads, seq, hd]`.
    by_head: Buffer<N>,
    dqkv: Qkv<N>,
    mean: Buffer<f32>,
}

fn raw_width(shape: &AttentionShape) -> usize {
    usize::from(shape.has_qk_norm) * qk_norm::raw_width(shape.h)
}

impl<N: Number> CpuAttention<N> {
    pub fn new(shape: AttentionShape, turns: &Tensor) -> Result<Self> {
        let AttentionShape { h, batch, .. } = shape;
        let rows = batch * h.seq;
        let set = |_| {
            Ok(Activations {
                qkv: Qkv::new(h, batch)?,
                raw_qk: Buffer::new(rows * raw_width(&shape))?,
                lse: Buffer::new(rows * h.heads)?,
                mixed: Buffer::new(rows * h.heads * h.hd)?,
            })
        };
        let [cos, sin] = [0, 1].map(|part| turns.narrow(0, 0, h.seq as i64).select(2, part));
        Ok(Self {
            shape,
            h,
            rows,
            tables: [[&cos, &cos], [&sin.neg(), &sin]].map(|halves| host_vec(&Tensor::cat(&halves, 1))),
            blocks: attention::Attention::new(h, batch)?,
            sets: (0..shape.sets).map(set).collect::<Result<_>>()?,
            by_head: Buffer::new(rows * h.heads * h.hd)?,
            dqkv: Qkv::new(h, batch)?,
            mean: Buffer::new(rows * h.heads)?,
        })
    }

    pub fn bytes(shape: &AttentionShape) -> u128 {
        let h = shape.h;
        let of_row = (size_of::<N>() * (h.width() + h.heads * h.hd) + 4 * h.heads) as u128;
        let of_row = (shape.sets as u128 + 1) * of_row + shape.sets as u128 * 4 * raw_width(shape) as u128;
        (shape.batch * h.seq) as u128 * of_row + attention::Attention::<N>::bytes(h, shape.batch)
    }
}

impl<N: Number> Attention for CpuAttention<N> {
    fn begin(&mut self, batch: usize, seq: usize, starts: Option<Vec<u32>>) -> Result {
        (self.h.seq, self.rows) = (seq, batch * seq);
        self.blocks.set_batch(batch, seq, starts);
        let (rows, most) = (self.rows, self.shape.batch * self.shape.h.seq);
        let fit = |Qkv { q, k, v }: &mut Qkv<N>, mixed: &mut Buffer<N>, figures: &mut Buffer<f32>| {
            [q, k, v, mixed].into_iter().for_each(|one| one.set_rows(rows, most));
            figures.set_rows(rows, most);
        };
        fit(&mut self.dqkv, &mut self.by_head, &mut self.mean);
        for set in &mut self.sets {
            fit(&mut set.qkv, &mut set.mixed, &mut set.lse);
            set.raw_qk.set_rows(rows, most);
        }
        Ok(())
    }

    fn forward(&mut self, set: usize, qkv: &Tensor, norms: Option<&Tensor>) -> Result<Tensor> {
        let (kept, [cos, sin]) = (&mut self.sets[set], &self.tables);
        // SAFETY: the operation may overwrite `qkv`, and makes no other slice of it.
        let rows = unsafe { elements_mut::<N>(qkv) };
        if let Some(norms) = norms {
            qk_norm::forward(self.h, elements(norms), self.shape.eps, rows, kept.raw_qk.slice_mut());
        }
        let Qkv { q, k, v } = &mut kept.qkv;
        split_heads(self.h, rows, cos, sin, [q, k, v].map(Buffer::slice_mut));
        self.blocks
            .forward(&kept.qkv, &mut self.by_head, kept.lse.slice_mut())?;
        heads_to_rows(self.h, self.by_head.slice(), kept.mixed.slice_mut());
        self.output(set)
    }

    fn output(&self, set: usize) -> Result<Tensor> {
        Ok(self.sets[set].mixed.view(&[self.rows as i64, self.shape.widths()[0]]))
    }

    fn backward(
        &mut self,
        set: usize,
        dout: &Tensor,
        norms: Option<&Tensor>,
        dqkv: &Tensor,
        dnorms: Option<&Tensor>,
    ) -> Result {
        let (kept, [cos, sin]) = (&self.sets[set], &self.tables);
        let (by_head, mean) = (self.by_head.slice_mut(), self.mean.slice_mut());
        rows_to_heads(self.h, elements(dout), kept.mixed.slice(), by_head, mean);
        let figures = (kept.lse.slice(), self.mean.slice());
        self.blocks
            .backward(&kept.qkv, &self.by_head, figures, &mut self.dqkv)?;
        // SAFETY: the slice of `dout`, which may share this memory, is gone.
        let (rows, Qkv { q, k, v }) = (unsafe { elements_mut::<N>(dqkv) }, &self.dqkv);
        join_heads(self.h, [q, k, v].map(Buffer::slice), cos, sin, rows);
        if let Some(norms) = norms {
            let mut unused = vec![0.0; norms.numel()];
            // SAFETY: the gradient overlaps no other argument.
            let dnorms = dnorms.map_or(&mut unused[..], |dnorms| unsafe { elements_mut(dnorms) });
            qk_norm::backward(
                self.h,
                elements(norms),
                self.shape.eps,
                kept.raw_qk.slice(),
                rows,
                dnorms,
            );
        }
        Ok(())
    }
}
