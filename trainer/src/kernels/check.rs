//! Holds each operation of a backend against the plain one, on the same device and the same numbers.

use tch::{Device, Kind, TchError, Tensor};

use super::interface::{AdamWStep, AttentionShape, Gate, Kernels, NormBackward, Reading, Result, SgdScalars};
use super::muon::{Batch, MuonStep, Stack};
use super::plain::Plain;
use crate::cpu::passes::Heads;
use crate::transfer::{download, send};

/// The sizes of the tensors in one comparison.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    pub rows: usize,
    /// The columns of the residual stream and of the feed-forward layer. The vocabulary has four times as many.
    pub width: usize,
    /// The width of a head, which is even.
    pub hd: usize,
    /// The elements from one row to the next, if the rows have gaps. Only GPUs take gaps.
    pub stride: Option<usize>,
}

/// Why a backend has not passed its check.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error("{what} differs from libtorch's by {distance:.1e}, where {bound:.0e} is allowed")]
    Differs { what: String, distance: f64, bound: f64 },
    #[error(transparent)]
    Torch(#[from] TchError),
}

type Operation = fn(&dyn Kernels, &mut Numbers) -> Result<Vec<Tensor>>;

const OPERATIONS: [(&str, Operation); 9] = [
    ("RMSNorm", norm),
    ("the gradient of RMSNorm", norm_backward),
    ("the activation", gates),
    ("the cross-entropy", cross_entropy),
    ("the gradient of a matrix", matrix_gradients),
    ("attention", attention),
    ("attention with a cache", cached_attention),
    ("AdamW or SGD", adamw_and_sgd),
    ("Muon", muon),
];
const EPS: f32 = 1e-2;

/// Compares all operations of `kernels` with those of the plain backend.
pub(crate) fn compare(
    kernels: &dyn Kernels,
    device: Device,
    kind: Kind,
    case: Case,
) -> std::result::Result<(), CheckError> {
    let _guard = tch::no_grad_guard();
    for (name, operation) in OPERATIONS {
        let run = |kernels| {
            operation(
                kernels,
                &mut Numbers {
                    case,
                    device,
                    kind,
                    drawn: 0,
                },
            )
        };
        // Muon's iteration magnifies rounding, and so does a GPU that multiplies in TF32.
        let bound = match (kind, name) {
            (Kind::BFloat16, _) => 3e-2,
            (_, "Muon") => 5e-3,
            _ => 1e-4,
        };
        for (found, expected) in run(kernels)?.iter().zip(run(&Plain)?) {
            must_agree(name, found, &expected, bound)?;
        }
    }
    Ok(())
}

/// Checks that two tensors differ by at most `bound` of the second, both in length and in the largest element.
pub(crate) fn must_agree(
    what: &str,
    found: &Tensor,
    expected: &Tensor,
    bound: f64,
) -> std::result::Result<(), CheckError> {
    let on_host = |tensor: &Tensor| {
        let mut values = vec![0.0_f64; tensor.numel()];
        download(tensor, &mut values).map(|()| values)
    };
    let (found, expected) = (on_host(found)?, on_host(expected)?);
    let errors = Vec::from_iter(found.iter().zip(&expected).map(|(found, expected)| found - expected));
    let length = |values: &[f64]| values.iter().map(|value| value * value).sum::<f64>().sqrt();
    let largest = |values: &[f64]| values.iter().fold(0.0, |most, value| value.abs().max(most));
    for size in [length, largest] {
        let distance = size(&errors) / size(&expected).max(f64::MIN_POSITIVE);
        if distance.is_nan() || distance > bound {
            let what = what.to_owned();
            return Err(CheckError::Differs { what, distance, bound });
        }
    }
    Ok(())
}

/// Makes the tensors of an operation. Each run of it gets the same values.
struct Numbers {
    case: Case,
    device: Device,
    kind: Kind,
    drawn: u64,
}

impl Numbers {
    /// Returns values between -2 and 2 in fp32.
    fn flat(&mut self, len: usize) -> Result<Tensor> {
        self.drawn += 1;
        let (mut bytes, mut hasher) = (vec![0; len], blake3::Hasher::new());
        hasher.update(&self.drawn.to_le_bytes()).finalize_xof().fill(&mut bytes);
        send(
            &Vec::from_iter(bytes.iter().map(|byte| f32::from(*byte) / 63.7 - 2.0)),
            self.device,
        )
    }

    /// Returns a matrix with the rows of the case. An operation's outputs begin with such values, too.
    fn matrix(&mut self, columns: usize, kind: Kind) -> Result<Tensor> {
        let [rows, stride] = [self.case.rows, self.case.stride.unwrap_or(columns)].map(|n| n as i64);
        let size = [rows, columns as i64];
        let mut matrix = Tensor::f_empty_strided(size, [stride, 1], (kind, self.device))?;
        matrix.f_copy_(&self.flat(self.case.rows * columns)?.f_view(size)?)?;
        Ok(matrix)
    }

    fn wide(&mut self) -> Result<Tensor> {
        self.matrix(self.case.width, Kind::Float)
    }

    fn narrow(&mut self, columns: usize) -> Result<Tensor> {
        self.matrix(columns, self.kind)
    }

    /// Returns attention for two sequences with grouped queries, or for one if the rows are odd, and its angles.
    fn heads(&mut self, has_qk_norm: bool) -> Result<(AttentionShape, Tensor)> {
        let Case { rows, hd, .. } = self.case;
        let batch = 2 - rows % 2;
        let (seq, heads, kv_heads) = (rows / batch, 4, 2);
        let angles = self.flat(seq * hd / 2)?.f_view([seq as i64, -1])?;
        let shape = AttentionShape {
            h: Heads {
                seq,
                heads,
                kv_heads,
                hd,
            },
            batch,
            sets: 1,
            has_qk_norm,
            eps: EPS,
            kind: self.kind,
            device: self.device,
        };
        Ok((shape, Tensor::f_stack(&[angles.f_cos()?, angles.f_sin()?], 2)?))
    }
}

fn norm(kernels: &dyn Kernels, n: &mut Numbers) -> Result<Vec<Tensor>> {
    let width = n.case.width;
    let (x, delta, weight, sum) = (n.wide()?, n.narrow(width)?, n.flat(width)?, n.wide()?);
    let (of_x, of_sum) = (n.narrow(width)?, n.narrow(width)?);
    kernels.rms_norm(&x, &weight, EPS, &of_x)?;
    kernels.add_rms_norm(&x, &delta, &weight, EPS, &sum, &of_sum)?;
    Ok(vec![of_x, sum, of_sum])
}

fn norm_backward(kernels: &dyn Kernels, n: &mut Numbers) -> Result<Vec<Tensor>> {
    let width = n.case.width;
    let (x, weight, dx, dweight) = (n.wide()?, n.flat(width)?, n.wide()?, n.flat(width)?);
    let (mut dout, narrow, normed) = (n.narrow(width)?, n.narrow(width)?, n.narrow(width)?);
    // The norm removes the part of the gradient that lies along `x`, so that part must be large.
    let _ = dout.f_add_(&x.f_mul(&weight)?)?;
    for is_trained in [true, false] {
        kernels.rms_norm_backward(&NormBackward {
            dout: &dout,
            x: &x,
            weight: &weight,
            eps: EPS,
            dx: &dx,
            narrow: &narrow,
            normed: is_trained.then_some(&normed),
            dweight: is_trained.then_some(&dweight),
        })?;
    }
    Ok(vec![dx, narrow, normed, dweight])
}

fn gates(kernels: &dyn Kernels, n: &mut Numbers) -> Result<Vec<Tensor>> {
    let (width, mut results) = (n.case.width, Vec::new());
    for gate in Gate::ALL {
        let (gate_up, out, dout) = (n.narrow(2 * width)?, n.narrow(width)?, n.narrow(width)?);
        kernels.gate(*gate, &gate_up, &out)?;
        kernels.gate_backward(*gate, &gate_up, &dout)?;
        results.extend([out, gate_up, dout]);
    }
    Ok(results)
}

fn cross_entropy(kernels: &dyn Kernels, n: &mut Numbers) -> Result<Vec<Tensor>> {
    let (rows, vocab) = (n.case.rows, 4 * n.case.width + n.case.width % 2);
    let (logits, losses) = (n.narrow(vocab)?.f_mul_scalar_(8.0)?, n.flat(rows)?);
    // The loss of a certain token would consist of rounding, so the first row's target is unlikely.
    let _ = logits.f_select(1, -1)?.f_sub_scalar_(32.0)?;
    let target = |row: usize| {
        if row % 3 == 1 {
            -1
        } else {
            (vocab - 1 - row * 37 % vocab) as i64
        }
    };
    let targets = send(&Vec::from_iter((0..rows).map(target)), n.device)?;
    kernels.cross_entropy(&logits, &targets, 0.5, &losses)?;
    // Without its targets, the gradient is small enough for errors in the softmax to show.
    Ok(vec![logits.f_clamp_min(0.0)?, logits, losses])
}

fn matrix_gradients(kernels: &dyn Kernels, n: &mut Numbers) -> Result<Vec<Tensor>> {
    let (rows, dx, table) = (n.case.rows, n.wide()?, n.wide()?);
    let tokens = Vec::from_iter((0..rows).map(|row| (rows - 1 - row * row % rows) as i64));
    kernels.embedding_backward(&dx, &tokens, &table)?;
    let (dout, x) = (n.narrow(24)?.f_contiguous()?, n.narrow(16)?.f_contiguous()?);
    let out = n.flat(24 * 16)?.f_view([24, 16])?;
    for adds in [false, true] {
        kernels.weight_gradient(&dout, &x, &out, adds)?;
    }
    Ok(vec![table, out])
}

fn attention(kernels: &dyn Kernels, n: &mut Numbers) -> Result<Vec<Tensor>> {
    let mut results = Vec::new();
    for has_qk_norm in [false, true] {
        let (shape, turns) = n.heads(has_qk_norm)?;
        let (h, mut attention) = (shape.h, kernels.attention(shape, &turns)?);
        // With QK-norm, each sequence has a long conversation, one of a single token, and a short one.
        let long = h.seq * 2 / 3;
        let starts = (0..n.case.rows).map(|row| match row % h.seq {
            position if position < long => 0,
            position => position.min(long + 1) as u32,
        });
        attention.begin(shape.batch, h.seq, has_qk_norm.then(|| starts.collect()))?;
        let (qkv, dqkv, dout) = (n.narrow(h.width())?, n.narrow(h.width())?, n.narrow(h.heads * h.hd)?);
        let (norms, dnorms) = (n.flat(2 * h.hd)?, n.flat(2 * h.hd)?);
        let [weights, dweights] = [&norms, &dnorms].map(|tensor| has_qk_norm.then_some(tensor));
        results.push(attention.forward(0, &qkv, weights)?);
        attention.backward(0, &dout.f_contiguous()?, weights, &dqkv, dweights)?;
        results.extend([dqkv, dnorms]);
    }
    Ok(results)
}

/// Reads a short and a long text in two batches, of which the second has their last tokens. A backend without a cache reads
/// each text whole.
fn cached_attention(kernels: &dyn Kernels, n: &mut Numbers) -> Result<Vec<Tensor>> {
    let (shape, turns) = n.heads(true)?;
    let (lengths, norms) = ([shape.h.seq.div_ceil(4), shape.h.seq], n.flat(2 * shape.h.hd)?);
    let texts = [n.narrow(shape.h.width())?, n.narrow(shape.h.width())?];
    let rows = |Reading { text, slots }: &Reading| texts[*text].f_narrow(0, slots.start as i64, slots.len() as i64);
    let Some(mut cached) = kernels.cached_attention(AttentionShape { batch: 2, ..shape }, &turns)? else {
        let whole = |(text, seq)| {
            let mut attention = kernels.attention(shape, &turns)?;
            attention.begin(1, seq, Some(vec![0; seq]))?;
            attention.forward(0, &rows(&Reading { text, slots: 0..seq })?, Some(&norms))
        };
        return lengths.into_iter().enumerate().map(whole).collect();
    };
    let mut outputs = [Vec::new(), Vec::new()];
    for batch in [lengths.map(|seq| 0..seq - 1), lengths.map(|seq| seq - 1..seq)] {
        let all = (0..).zip(batch).map(|(text, slots)| Reading { text, slots });
        let readings = Vec::from_iter(all.filter(|one| !one.slots.is_empty()));
        if readings.is_empty() {
            continue;
        }
        cached.begin(&readings)?;
        let qkv = Tensor::f_cat(&readings.iter().map(rows).collect::<Result<Vec<_>>>()?, 0)?;
        let counts = Vec::from_iter(readings.iter().map(|one| one.slots.len() as i64));
        let parts = cached.forward(0, &qkv, Some(&norms))?.f_split_with_sizes(counts, 0)?;
        for (one, part) in readings.iter().zip(parts) {
            outputs[one.text].push(part);
        }
    }
    outputs.iter().map(|parts| Tensor::f_cat(parts, 0)).collect()
}

fn adamw_and_sgd(kernels: &dyn Kernels, n: &mut Numbers) -> Result<Vec<Tensor>> {
    let len = n.case.rows * n.case.width;
    let (params, mean, square, buffer) = (n.flat(len)?, n.flat(len)?, n.flat(len)?.f_abs()?, n.flat(len)?);
    let step = AdamWStep {
        steps: 3,
        scale: 0.7,
        lr: 0.4,
        beta1: 0.8,
        beta2: 0.6,
        decay: 0.3,
        eps: 0.2,
    };
    kernels.adamw([&params, &n.flat(len)?, &mean, &square], &step)?;
    let scalars = SgdScalars {
        momentum: 0.8,
        scale: 0.7,
        decay: 0.3,
        lr: 0.4,
    };
    kernels.sgd([&params, &n.flat(len)?, &buffer], scalars)?;
    Ok(vec![params, mean, square, buffer])
}

/// Updates the second of two matrices in each of two blocks.
fn muon(kernels: &dyn Kernels, n: &mut Numbers) -> Result<Vec<Tensor>> {
    let (short, long) = (16, n.case.width.max(16) as i64);
    let (offset, block_len) = (short * long, 2 * short * long);
    let len = 2 * block_len as usize;
    let (params, gradient, mean) = (n.flat(len)?.f_mul_scalar(0.1)?, n.flat(len)?, n.flat(len)?);
    let stacks = vec![Stack {
        offset,
        shape: [2, short, long],
        block_len,
    }];
    kernels.muon(&MuonStep {
        batches: &[Batch { short, long, stacks }],
        params: &params,
        gradient: &gradient,
        mean: &mean,
        scale: 0.7,
        momentum: 0.6,
        lr: 0.1,
        weight_decay: 3.0,
        kind: n.kind,
        device: n.device,
    })?;
    Ok(vec![params, mean])
}
