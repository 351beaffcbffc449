//! Attention on a GPU: the kernels of `rotation.cu`, and between them one of libtorch's fused kernels.
//!
//! Whole sequences take the kernel that libtorch prefers on the card. Conversations take attention over texts of varying
//! length, which needs no mask. So do trimmed sequences, because cuDNN prepares its kernel anew for each shape.

use tch::{Kind, Tensor};

use super::launch::{Grid, Module, PACK, THREADS, launch, parts};
use super::sums::{SUMMING_THREADS, add_parts, parts_of};
use crate::device::attends_in_fp32;
use crate::kernels::interface::{Attention, AttentionShape, CachedAttention, Reading, Result, no_activations};
use crate::kernels::libtorch::{Pieces, gradients};
use crate::kernels::plain::{leaf, masked};
use crate::model::{Positions, attend};
use crate::transfer::send;

/// The kernel for fp32 has working space as if every text were the longest. A mask is smaller if that makes more than so
/// many times the rows.
const MOST_PADDING: usize = 8;

/// QK-norm and the rotary embedding.
struct Rotation {
    module: Module,
    shape: AttentionShape,
    /// `[positions, hd]`
    turns: Tensor,
    /// The position of each row of the batch.
    positions: Tensor,
}

impl Rotation {
    fn new(module: Module, shape: AttentionShape, turns: &Tensor) -> Result<Self> {
        Ok(Self {
            module,
            shape,
            turns: turns.f_flatten(1, 2)?,
            positions: Tensor::new(),
        })
    }

    /// Returns the grid for the batch, and the threads that share a head.
    fn grid(&self) -> (Grid, i32) {
        let (h, rows) = (self.shape.h, self.positions.numel() as i64);
        let lanes = (h.hd / 2).div_ceil(PACK as usize).next_power_of_two() as i64;
        let blocks = [(h.heads + 2 * h.kv_heads) as i64, parts(rows, THREADS / lanes)];
        (Grid::new(blocks, THREADS), lanes as i32)
    }

    /// Returns a new matrix with a row for each of the batch.
    fn rows(&self, width: i64) -> Result<Tensor> {
        Tensor::f_empty(
            [self.positions.numel() as i64, width],
            (self.shape.kind, self.shape.device),
        )
    }

    fn in_heads(&self, matrix: &Tensor) -> Result<Tensor> {
        matrix.f_unflatten(1, [-1, self.shape.h.hd as i64])
    }

    fn scale(&self) -> f64 {
        (self.shape.h.hd as f64).sqrt().recip()
    }

    /// Launches the kernel `rotate`, which describes the arguments.
    fn forward(
        &self,
        qkv: &Tensor,
        norms: Option<&Tensor>,
        places: Option<&Tensor>,
        [q, k, v]: [&Tensor; 3],
        raw: Option<&Tensor>,
    ) -> Result {
        let ((grid, lanes), norms) = (self.grid(), in_two_rows(norms)?);
        let (turns, positions, eps) = (&self.turns, &self.positions, self.shape.eps);
        launch!(
            self.module,
            rotate,
            grid,
            qkv,
            norms.as_ref(),
            turns,
            positions,
            places,
            q,
            k,
            v,
            raw,
            eps,
            lanes
        )
    }

    fn backward(
        &self,
        [dq, dk, dv]: [&Tensor; 3],
        raw: Option<&Tensor>,
        norms: Option<&Tensor>,
        dqkv: &Tensor,
        dnorms: Option<&Tensor>,
    ) -> Result {
        let ((grid, lanes), norms) = (self.grid(), in_two_rows(norms)?);
        let grid = dnorms.map_or(grid, |_| grid.with_at_most(SUMMING_THREADS));
        let (parts, turns, positions) = (parts_of(dnorms, grid.count())?, &self.turns, &self.positions);
        let (norms, dparts, eps) = (norms.as_ref(), parts.as_ref(), self.shape.eps);
        launch!(
            self.module,
            rotate_backward,
            grid,
            dq,
            dk,
            dv,
            raw,
            norms,
            turns,
            positions,
            dqkv,
            dparts,
            eps,
            lanes
        )?;
        add_parts(self.module, parts, dnorms)
    }
}

fn in_two_rows(norms: Option<&Tensor>) -> Result<Option<Tensor>> {
    norms.map(|norms| norms.f_view([2, -1])).transpose()
}

/// The texts of a batch.
enum Texts {
    /// Sequences of equal length. They have a mask only in the case that [`MOST_PADDING`] describes.
    Sequences(Positions),
    Pieces(Pieces),
}

/// The tensors that a block keeps for its backward pass.
struct Activations {
    /// The inputs of autograd's graph, `[rows, heads * hd]` each, and its output.
    qkv: [Tensor; 3],
    out: Tensor,
    /// Queries and keys before QK-norm.
    raw: Option<Tensor>,
}

pub(super) struct CudaAttention {
    rotation: Rotation,
    texts: Texts,
    sets: Vec<Option<Activations>>,
}

impl CudaAttention {
    pub fn new(module: Module, shape: AttentionShape, turns: &Tensor) -> Result<Self> {
        Ok(Self {
            rotation: Rotation::new(module, shape, turns)?,
            texts: Texts::Sequences(Positions::first(0)),
            sets: (0..shape.sets).map(|_| None).collect(),
        })
    }

    fn is_in_fp32(&self) -> bool {
        let AttentionShape { h, kind, device, .. } = self.rotation.shape;
        attends_in_fp32(h.hd, kind, device)
    }

    /// Returns attention's output with its graph.
    fn mixed(&self, qkv: &[Tensor; 3]) -> Result<Tensor> {
        let (h, hd) = (self.rotation.shape.h, self.rotation.shape.h.hd as i64);
        let pieces = match &self.texts {
            Texts::Pieces(pieces) => pieces,
            Texts::Sequences(positions) => {
                let by_head = |x: &Tensor| x.view([-1, positions.seq, x.size()[1] / hd, hd]).transpose(1, 2);
                return Ok(attend(qkv.each_ref().map(by_head), positions));
            }
        };
        let padding = parts(hd, 8) * 8 - hd;
        let prepared = |x: &Tensor| {
            let mut x = self.rotation.in_heads(x)?;
            if self.is_in_fp32() {
                x = x.f_to_kind(Kind::Float)?;
            }
            if self.is_in_fp32() && x.size()[1] < h.heads as i64 {
                x = x.f_repeat_interleave_self_int((h.heads / h.kv_heads) as i64, 1, None)?;
            }
            if padding > 0 {
                x.f_constant_pad_nd([0, padding])
            } else {
                Ok(x)
            }
        };
        let (q, k, v) = (prepared(&qkv[0])?, prepared(&qkv[1])?, prepared(&qkv[2])?);
        let mut out = pieces.attend([&q, &k, &v], self.rotation.scale())?;
        if padding > 0 {
            out = out.f_narrow(2, 0, hd)?;
        }
        out.f_to_kind(qkv[0].kind())?.f_flatten(1, 2)
    }
}

impl Attention for CudaAttention {
    fn begin(&mut self, batch: usize, seq: usize, starts: Option<Vec<u32>>) -> Result {
        let (rows, AttentionShape { h, device, .. }) = (batch * seq, self.rotation.shape);
        self.rotation.positions = Tensor::f_arange(rows as i64, (Kind::Int64, device))?.f_remainder(seq as i64)?;
        let is_first = |row: &usize| row % seq == starts.as_ref().map_or(0, |starts| starts[*row] as usize);
        let firsts = Vec::from_iter((0..rows).filter(is_first).chain([rows]).map(|row| row as i32));
        let longest = firsts
            .windows(2)
            .map(|pair| (pair[1] - pair[0]) as usize)
            .fold(0, usize::max);
        let is_whole = starts.is_none() && seq == h.seq;
        self.texts = if is_whole || (self.is_in_fp32() && (firsts.len() - 1) * longest > MOST_PADDING * rows) {
            Texts::Sequences(masked(seq, starts.as_deref(), device)?)
        } else {
            let firsts = send(&firsts, device)?;
            Texts::Pieces(Pieces {
                query_starts: firsts.shallow_clone(),
                key_starts: firsts,
                key_counts: None,
                most_queries: longest,
                most_keys: longest,
            })
        };
        Ok(())
    }

    fn forward(&mut self, set: usize, qkv: &Tensor, norms: Option<&Tensor>) -> Result<Tensor> {
        self.sets[set] = None;
        let (rotation, [q_dim, kv_dim, _]) = (&self.rotation, self.rotation.shape.widths());
        let [q, k, v] = [rotation.rows(q_dim)?, rotation.rows(kv_dim)?, rotation.rows(kv_dim)?];
        let raw = norms.map(|_| rotation.rows(q_dim + kv_dim)).transpose()?;
        rotation.forward(qkv, norms, None, [&q, &k, &v], raw.as_ref())?;
        let qkv = [leaf(&q)?, leaf(&k)?, leaf(&v)?];
        let out = tch::with_grad(|| self.mixed(&qkv))?;
        self.sets[set] = Some(Activations { qkv, out, raw });
        self.output(set)
    }

    fn output(&self, set: usize) -> Result<Tensor> {
        self.sets[set].as_ref().ok_or_else(no_activations)?.out.f_detach()
    }

    fn backward(
        &mut self,
        set: usize,
        dout: &Tensor,
        norms: Option<&Tensor>,
        dqkv: &Tensor,
        dnorms: Option<&Tensor>,
    ) -> Result {
        let Activations { qkv, out, raw } = self.sets[set].take().ok_or_else(no_activations)?;
        let found = gradients(&out, dout, &qkv)?;
        let (dq, dk, dv) = (
            found[0].f_contiguous()?,
            found[1].f_contiguous()?,
            found[2].f_contiguous()?,
        );
        self.rotation
            .backward([&dq, &dk, &dv], raw.as_ref(), norms, dqkv, dnorms)
    }
}

pub(super) struct CudaCache {
    rotation: Rotation,
    /// The keys and the values of each block, `[texts * slots, kv_heads * hd]`.
    blocks: Vec<[Tensor; 2]>,
    /// The rows of the cache that the batch fills, and its texts.
    batch: Option<(Tensor, Pieces)>,
}

impl CudaCache {
    pub fn new(module: Module, shape: AttentionShape, turns: &Tensor) -> Result<Self> {
        let size = [(shape.batch * shape.h.seq) as i64, shape.widths()[1]];
        let zeros = || Tensor::f_zeros(size, (shape.kind, shape.device));
        Ok(Self {
            rotation: Rotation::new(module, shape, turns)?,
            blocks: (0..shape.sets)
                .map(|_| Ok([zeros()?, zeros()?]))
                .collect::<Result<_>>()?,
            batch: None,
        })
    }
}

impl CachedAttention for CudaCache {
    fn begin(&mut self, readings: &[Reading]) -> Result {
        let AttentionShape { h, batch, device, .. } = self.rotation.shape;
        let fits = |one: &Reading| one.text < batch && one.slots.end <= h.seq;
        assert!(
            readings.iter().all(fits),
            "{readings:?} in a cache of {batch} by {}",
            h.seq
        );
        let (mut positions, mut places, mut query_starts) = (Vec::new(), Vec::new(), vec![0]);
        for Reading { text, slots } in readings {
            positions.extend(slots.clone().map(|slot| slot as i64));
            places.extend(slots.clone().map(|slot| (text * h.seq + slot) as i64));
            query_starts.push(positions.len() as i32);
        }
        let key_starts = readings.iter().map(|one| one.text).chain([batch]);
        let key_starts = Vec::from_iter(key_starts.map(|text| (text * h.seq) as i32));
        let key_counts = Vec::from_iter(readings.iter().map(|one| one.slots.end as i32));
        let pieces = Pieces {
            query_starts: send(&query_starts, device)?,
            key_starts: send(&key_starts, device)?,
            key_counts: Some(send(&key_counts, device)?),
            most_queries: readings.iter().map(|one| one.slots.len()).fold(0, usize::max),
            most_keys: readings.iter().map(|one| one.slots.end).fold(0, usize::max),
        };
        self.rotation.positions = send(&positions, device)?;
        self.batch = Some((send(&places, device)?, pieces));
        Ok(())
    }

    fn forward(&mut self, block: usize, qkv: &Tensor, norms: Option<&Tensor>) -> Result<Tensor> {
        let (rotation, [k, v]) = (&self.rotation, &self.blocks[block]);
        let (places, pieces) = self.batch.as_ref().ok_or_else(no_activations)?;
        let q = rotation.rows(rotation.shape.widths()[0])?;
        rotation.forward(qkv, norms, Some(places), [&q, k, v], None)?;
        let (q, k, v) = (rotation.in_heads(&q)?, rotation.in_heads(k)?, rotation.in_heads(v)?);
        pieces.attend([&q, &k, &v], rotation.scale())?.f_flatten(1, 2)
    }

    fn cache(&self) -> Vec<[Tensor; 2]> {
        let AttentionShape { h, batch, .. } = self.rotation.shape;
        let by_head = |all: &Tensor| {
            all.view([batch, h.seq, h.kv_heads, h.hd].map(|n| n as i64))
                .transpose(1, 2)
        };
        self.blocks.iter().map(|both| both.each_ref().map(by_head)).collect()
    }
}
