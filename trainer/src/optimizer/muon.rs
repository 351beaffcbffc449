//! Muon: momentum for the blocks' matrices, orthogonalised by a Newton-Schulz iteration.
//!
//! Source: K. Jordan and others, "Muon: an optimizer for hidden layers in neural networks" (2024), with its quintic
//! coefficients and five iterations. The update is scaled by `0.2 * sqrt(max(rows, columns))` as in Moonlight (arXiv
//! 2502.16982, section 2.2). It then has the root mean square of AdamW's update, so both can share learning rate and
//! decay.
//!
//! Large matrices are orthogonalised one at a time, so the temporary memory does not grow with the model's depth. Small
//! matrices of equal shape form batches, because one batched product is faster than many small ones.

use std::collections::BTreeMap;

use tch::{Device, Kind, TchError, Tensor};

use crate::config::{OptimizerConfig, Precision};
use crate::kernels::{Kernels, MuonBatch as Batch, MuonStep, Stack, newton_schulz_operations as operations, norm_of};
use crate::model::Layout;
use crate::placement::Placement;

/// Most elements in a batch of several matrices. A GPU needs larger batches to keep its cores busy.
const BATCH_ON_HOST: i64 = 1 << 20;
const BATCH_ON_GPU: i64 = 1 << 25;

/// Momentum of the blocks' matrices, and their batches.
pub(super) struct Muon {
    momentum: f64,
    weight_decay: f64,
    /// Decaying mean of the gradient, `[blocks * block_len]`.
    pub(super) mean: Tensor,
    /// Whether `mean` must still be multiplied by the norm of the first gradient.
    pub(super) is_relative: bool,
    batches: Vec<Batch>,
    /// Working precision of the iteration.
    kind: Kind,
    /// The device of the iteration. For a streamed model, the rest of the step happens on the host.
    device: Device,
    start: i64,
}

impl Muon {
    pub(super) fn new(
        config: &OptimizerConfig,
        layout: &Layout,
        kind: Kind,
        placement: &Placement,
    ) -> Result<Self, TchError> {
        Ok(Self {
            momentum: config.momentum,
            weight_decay: config.weight_decay,
            mean: placement.zeros(layout.matrices.len(), Kind::Float)?,
            is_relative: false,
            batches: batches(layout, most_elements(placement)),
            kind,
            device: placement.device(),
            start: layout.matrices.start as i64,
        })
    }

    /// Runs one step on the blocks' matrices. `params` and `gradient` are flat, `[total]`.
    pub(super) fn step(
        &mut self,
        kernels: &dyn Kernels,
        flat: [&Tensor; 2],
        scale: f64,
        lr: f64,
    ) -> Result<(), TchError> {
        let [params, gradient] = &flat.map(|all| all.narrow(0, self.start, self.mean.numel() as i64));
        if std::mem::take(&mut self.is_relative) {
            let _ = self.mean.f_mul_scalar_(scale * norm_of(gradient)?)?;
        }
        kernels.muon(&MuonStep {
            batches: &self.batches,
            params,
            gradient,
            mean: &self.mean,
            scale,
            momentum: self.momentum,
            lr,
            weight_decay: self.weight_decay,
            kind: self.kind,
            device: self.device,
        })
    }
}

/// Returns the floating-point operations of Muon's products in a step. The count for fp32 is that of a CPU.
#[must_use]
pub fn muon_operations(layout: &Layout, precision: Precision) -> f64 {
    let of_batch = |batch: &Batch| batch.matrices() as f64 * operations(batch.short, batch.long, precision.kind());
    batches(layout, BATCH_ON_HOST).iter().map(of_batch).sum()
}

/// Returns the temporary bytes of a step on a CPU: three copies of the largest batch, and three square matrices for
/// each of its matrices. Tiles need two copies and four squares, and are filled up to multiples of 16.
pub(crate) fn muon_temporary_bytes(layout: &Layout) -> u64 {
    let bytes = |batch: &Batch| 4 * 3 * batch.matrices() * batch.short * (batch.long + batch.short);
    batches(layout, BATCH_ON_HOST).iter().map(bytes).max().unwrap_or(0) as u64
}

/// Returns the temporary bytes of a step on a GPU, which are those of the largest batch.
pub(crate) fn muon_bytes_on_gpu(layout: &Layout, precision: Precision, placement: &Placement) -> u64 {
    let bytes = |batch: &Batch| bytes_on_gpu(batch.matrices(), batch.short, batch.long, precision);
    let all = batches(layout, most_elements(placement));
    all.iter().map(bytes).max().unwrap_or(0)
}

/// Does the same as [`muon_bytes_on_gpu`] without forming the batches, of which a stranger's graph may have billions.
pub(crate) fn muon_bytes_of_graph(layout: &Layout, precision: Precision, placement: &Placement) -> u64 {
    let mut counts = BTreeMap::new();
    for Stack { shape, .. } in stacks(layout) {
        *counts.entry((shape[1], shape[2])).or_insert(0) += shape[0];
    }
    let bytes = |((rows, columns), count): ((i64, i64), i64)| {
        let (short, long) = (rows.min(columns), rows.max(columns));
        let room = (most_elements(placement) / (short * long)).max(1);
        bytes_on_gpu(count.min(room), short, long, precision)
    };
    counts.into_iter().map(bytes).max().unwrap_or(0)
}

/// Returns the bytes of two copies of a batch and two square matrices for each of its matrices in the working precision,
/// or of the copies that exist while the batch is converted.
fn bytes_on_gpu(matrices: i64, short: i64, long: i64, precision: Precision) -> u64 {
    let width = precision.kind().elt_size_in_bytes() as i64;
    let iterating = width * 2 * (long + short);
    (matrices * short * iterating.max((4 + width) * long)) as u64
}

/// Returns the most elements in a batch of several matrices.
fn most_elements(placement: &Placement) -> i64 {
    match placement.devices()[0] {
        _ if placement.is_streamed() => 1,
        Device::Cpu => BATCH_ON_HOST,
        _ => BATCH_ON_GPU,
    }
}

/// Returns all matrices as stacks. In a layout without blocks, each tensor is a stack of the matrices in its last two axes.
fn stacks(layout: &Layout) -> impl Iterator<Item = Stack> {
    let start = layout.matrices.start;
    let first = start
        ..start
            + Some(layout.block_len)
                .filter(|len| *len > 0)
                .unwrap_or(layout.matrices.len());
    let entries = layout.entries.iter().filter(move |entry| first.contains(&entry.offset));
    entries.map(move |entry| {
        let size = |from_end: usize| entry.shape.iter().rev().nth(from_end).map_or(1, |size| *size);
        let (rows, columns) = (size(1), size(0));
        let (len, stride) = match layout.block_len {
            0 => (entry.len, rows * columns),
            block_len => (layout.matrices.len(), block_len),
        };
        Stack {
            offset: (entry.offset - start) as i64,
            shape: [len / stride, rows, columns].map(|size| size as i64),
            block_len: stride as i64,
        }
    })
}

/// Divides the blocks' matrices into batches. A batch has at most `most` elements, or a single matrix.
fn batches(layout: &Layout, most: i64) -> Vec<Batch> {
    let mut batches: Vec<Batch> = Vec::new();
    for whole in stacks(layout) {
        let ([blocks, rows, columns], block_len) = (whole.shape, whole.block_len);
        let (short, long) = (rows.min(columns), rows.max(columns));
        let room = (most / (short * long)).max(1);
        for block in (0..blocks).step_by(room as usize) {
            let count = room.min(blocks - block);
            let stack = Stack {
                offset: whole.offset + block * block_len,
                shape: [count, rows, columns],
                block_len,
            };
            let fits =
                |batch: &&mut Batch| batch.stacks[0].shape[1..] == [rows, columns] && batch.matrices() + count <= room;
            match batches.iter_mut().find(fits) {
                Some(batch) => batch.stacks.push(stack),
                None => batches.push(Batch {
                    short,
                    long,
                    stacks: vec![stack],
                }),
            }
        }
    }
    batches
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::ModelConfig;
    use crate::cpu::tiles::Vectors;
    use crate::kernels::{COEFFICIENTS, Cpu, ITERATIONS};
    use crate::model::init_flat;
    use crate::transfer::host_vec;

    fn cpu(in_tiles: bool) -> Cpu {
        let mut cpu = Cpu::new();
        cpu.vectors = cpu.vectors.filter(|_| in_tiles);
        cpu
    }

    /// A matrix as rows in double precision.
    type Matrix = Vec<Vec<f64>>;

    fn product(a: &Matrix, b: &Matrix) -> Matrix {
        let dot = |row: &Vec<f64>, j: usize| row.iter().zip(b).map(|(x, other)| x * other[j]).sum();
        a.iter()
            .map(|row| (0..b[0].len()).map(|j| dot(row, j)).collect())
            .collect()
    }

    fn transposed(a: &Matrix) -> Matrix {
        (0..a[0].len()).map(|j| a.iter().map(|row| row[j]).collect()).collect()
    }

    fn mix(a: f64, x: &Matrix, b: f64, y: &Matrix) -> Matrix {
        x.iter()
            .zip(y)
            .map(|(x, y)| x.iter().zip(y).map(|(x, y)| a * x + b * y).collect())
            .collect()
    }

    /// Newton-Schulz on one matrix, as in the source: transposed if tall, then `X <- a X + (b A + c A A) X` with `A = X
    /// X^T`.
    fn orthogonalise_reference(x: &Matrix) -> Matrix {
        if x.len() > x[0].len() {
            return transposed(&orthogonalise_reference(&transposed(x)));
        }
        let norm = x.iter().flatten().map(|v| v * v).sum::<f64>().sqrt().max(1e-7);
        let mut x = mix(1.0 / norm, x, 0.0, x);
        for _ in 0..ITERATIONS {
            let gram = product(&x, &transposed(&x));
            let polynomial = mix(COEFFICIENTS.1, &gram, COEFFICIENTS.2, &product(&gram, &gram));
            x = mix(COEFFICIENTS.0, &x, 1.0, &product(&polynomial, &x));
        }
        x
    }

    fn muon_reference(params: &Matrix, gradients: &[Matrix], config: &OptimizerConfig, lr: f64) -> Matrix {
        let mut params = params.clone();
        let mut mean = mix(0.0, &params, 0.0, &params);
        for gradient in gradients {
            mean = mix(config.momentum, &mean, 1.0 - config.momentum, gradient);
            let nesterov = mix(config.momentum, &mean, 1.0 - config.momentum, gradient);
            let scale = 0.2 * (params.len().max(params[0].len()) as f64).sqrt();
            params = mix(
                1.0 - lr * config.weight_decay,
                &params,
                -lr * scale,
                &orthogonalise_reference(&nesterov),
            );
        }
        params
    }

    #[test]
    fn batched_steps_equal_the_reference_on_every_matrix() {
        let model = ModelConfig {
            dim: 16,
            layers: 3,
            heads: 4,
            kv_heads: 2,
            ffn: 24,
            ..ModelConfig::demo()
        };
        let (layout, config) = (Layout::new(&model), OptimizerConfig::default());
        let start = init_flat(&model, 1);
        let gradients: Vec<Vec<f32>> = (0..3).map(|step| init_flat(&model, 10 + step)).collect();
        // Three steps move an element by about 0.007. Rounding to bfloat16 may change a seventh of that.
        // The limits give batches of all equal matrices, of some, and of one.
        for (kind, bound, most, in_tiles) in [
            (Kind::Float, 1e-5, BATCH_ON_HOST, true),
            (Kind::Float, 1e-5, 800, true),
            (Kind::Float, 1e-5, 800, false),
            (Kind::Float, 1e-5, 1, false),
            (Kind::BFloat16, 1e-3, 800, false),
        ] {
            let params = Tensor::from_slice(&start);
            let mut muon = Muon::new(&config, &layout, kind, &Device::Cpu.into()).unwrap();
            muon.batches = batches(&layout, most);
            for gradient in &gradients {
                // Twice the gradient with half the scale, so that the test covers the scale.
                muon.step(
                    &cpu(in_tiles),
                    [&params, &(Tensor::from_slice(gradient) * 2.0)],
                    0.5,
                    0.01,
                )
                .unwrap();
            }
            let found = host_vec(&params);
            for entry in layout
                .entries
                .iter()
                .filter(|entry| entry.offset >= layout.matrices.start)
            {
                let matrix = |flat: &[f32]| -> Matrix {
                    let part = &flat[entry.offset..entry.offset + entry.len];
                    part.chunks(entry.shape[1])
                        .map(|row| row.iter().map(|&x| f64::from(x)).collect())
                        .collect()
                };
                let steps: Vec<Matrix> = gradients.iter().map(|gradient| matrix(gradient)).collect();
                let expected = muon_reference(&matrix(&start), &steps, &config, 0.01);
                for (found, expected) in matrix(&found).iter().flatten().zip(expected.iter().flatten()) {
                    assert!(
                        (found - expected).abs() < bound,
                        "{kind:?}, {}: {found} {expected}",
                        entry.name
                    );
                }
            }
            assert_eq!(found[..layout.matrices.start], start[..layout.matrices.start]);
        }
    }

    #[test]
    fn only_thin_matrices_stay_out_of_tiles() {
        for (dim, is_thin) in [(8, true), (32, false), (168, false)] {
            let model = ModelConfig {
                dim,
                heads: 2,
                kv_heads: 2,
                ..ModelConfig::demo()
            };
            let (layout, config) = (Layout::new(&model), OptimizerConfig::default());
            let [tiled, plain] = [true, false].map(|has_vectors| {
                let params = Tensor::from_slice(&init_flat(&model, 1));
                let mut muon = Muon::new(&config, &layout, Kind::Float, &Device::Cpu.into()).unwrap();
                let gradient = params.flip([0]);
                muon.step(&cpu(has_vectors), [&params, &gradient], 1.0, 0.01).unwrap();
                params
            });
            assert!(tiled.allclose(&plain, 0.0, 1e-5, false), "dim {dim}");
            // The two ways round differently.
            assert_eq!(
                tiled.equal(&plain),
                is_thin || Vectors::available().is_empty(),
                "dim {dim}"
            );
        }
    }

    #[test]
    fn a_small_model_makes_three_batches_and_a_deeper_one_needs_no_more_memory() {
        let small = batches(&Layout::new(&ModelConfig::demo()), BATCH_ON_HOST);
        assert_eq!(small.iter().map(Batch::matrices).collect::<Vec<_>>(), [16, 8, 4]);
        let large = |layers| {
            Layout::new(&ModelConfig {
                layers,
                ..ModelConfig::preset("1b").unwrap()
            })
        };
        assert_eq!(muon_temporary_bytes(&large(1)), muon_temporary_bytes(&large(16)));
    }
}
