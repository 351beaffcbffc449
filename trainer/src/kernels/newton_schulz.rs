//! Muon's Newton-Schulz iteration, `X <- Z X` with `Z = a + b A + c A A` and the Gram matrix `A = X X^T`.
//!
//! A CPU saves operations in two ways. Both change only the rounding:
//!
//! - `A` and all its polynomials are symmetric and commute, so the lower half of their products is enough.
//! - The next Gram matrix is `Z A Z`. Several iterations can therefore run on the square matrices alone, and one product
//!   applies them to a wide `X`. Each of them multiplies the rounding error of `A` by up to `a a`, so `A` is computed anew
//!   after three at most. bfloat16 is too coarse even for that.
//!
//! [`orthogonalise_in_tiles`] uses both for fp32. [`orthogonalise`] runs on any device and in any precision.

use tch::{Device, Kind, TchError, Tensor};

use crate::cpu::tiles::{Shape, Tiles, Vectors};
use crate::cpu::{Buffer, Number, has_fast_bf16, lane_sum, product, rows_per_job, run, vectorised};

/// The coefficients a, b and c of `a x + b x^3 + c x^5`, which each iteration applies to every singular value. The
/// steep slope at zero raises small singular values quickly.
pub(crate) const COEFFICIENTS: (f64, f64, f64) = (3.4445, -4.7750, 2.0315);

/// Number of iterations. After five, the singular values lie between about 0.7 and 1.2.
pub(crate) const ITERATIONS: usize = 5;

/// A matrix is divided by at least this norm, so a gradient of zeros gives no update.
const LEAST_NORM: f64 = 1e-7;

/// A large matrix has at least this many rows. libtorch gains nothing by the bands of a smaller one.
const LARGE: i64 = 384;

/// A matrix with fewer rows takes libtorch's products, because its tiles would hold mostly zeros.
pub(super) const THIN: i64 = 16;

/// libtorch computes a symmetric product in this many bands of rows, which takes 5/8 of the operations.
const BANDS: i64 = 4;

/// The fourth root of c. [`iterate`] works on this multiple of `X`, for which `A A` has the coefficient 1. So a product can
/// add `A A` to the polynomial, without a pass of its own.
pub(super) const GAIN: f64 = 1.193_862_213_355;

/// Moves the singular values of each matrix in `x` `[n, rows, columns]` close to [`GAIN`] and keeps the singular vectors. The
/// products and the result use `kind`. The rounding of bfloat16 is small beside the error that five iterations leave.
pub(super) fn orthogonalise(mut x: Tensor, kind: Kind) -> Result<Tensor, TchError> {
    x = x.f_div_out(&Tensor::f_empty(x.size(), (kind, x.device()))?, &(norms(&x) / GAIN))?;
    let out = x.f_empty_like()?;
    iterate(&x, &out, bands_for(&x)?)?;
    Ok(out)
}

/// Does the same as [`orthogonalise`] for matrices in main memory, with the products on `device`. `room` holds them twice.
pub(super) fn orthogonalise_from_host<'a, N: Number>(
    values: &[f32],
    shape: Shape,
    room: &'a mut Buffer<N>,
    device: Device,
) -> Result<&'a [N], TchError> {
    let (one, size) = (shape.rows * shape.columns, [shape.matrices, shape.rows, shape.columns]);
    let (part, mut jobs) = (rows_per_job(values.len(), 1), Vec::new());
    let matrices = values.chunks(one).zip(room.slice_mut().chunks_mut(one));
    for ((from, to), inverse) in matrices.zip(inverse_norms(values, shape)) {
        let parts = from.chunks(part).zip(to.chunks_mut(part));
        jobs.extend(parts.map(|(from, to)| move || scale_into(to, from, GAIN as f32 * inverse)));
    }
    run(jobs);
    let [x, mut out] = [0, values.len()].map(|first| room.view_at(first, &size.map(|side| side as i64)));
    if device == Device::Cpu {
        iterate(&x, &out, bands_for(&x)?)?;
    } else {
        let x = x.f_to_device(device)?;
        let on_device = x.f_empty_like()?;
        iterate(&x, &on_device, bands_for(&x)?)?;
        out.f_copy_(&on_device)?;
    }
    drop((x, out));
    Ok(&room.slice()[values.len()..2 * values.len()])
}

vectorised! {
    fn scale_into<N>(to: &mut [N], from: &[f32], factor: f32) {
        for (to, from) in to.iter_mut().zip(from) {
            *to = N::narrow(factor * from);
        }
    }
}

/// Returns the number of bands for the symmetric products of `x`. Bands need copies, so they pay only where products are slow.
fn bands_for(x: &Tensor) -> Result<i64, TchError> {
    let (_, rows, columns) = x.size3()?;
    let is_fast = x.device() != Device::Cpu || (x.kind() == Kind::BFloat16 && has_fast_bf16());
    Ok(if is_fast || rows.min(columns) < LARGE { 1 } else { BANDS })
}

/// Returns the number of floats in the room that [`orthogonalise_in_tiles`] needs.
pub(super) fn room_in_tiles(shape: Shape) -> usize {
    shape.room(4)
}

/// Does the same as [`orthogonalise`] in fp32 and in place, but without the [`GAIN`]. It overwrites `room`.
pub(super) fn orthogonalise_in_tiles(values: &mut [f32], shape: Shape, room: &mut [f32], vectors: Vectors) {
    let Shape { rows, columns, .. } = shape;
    let (mut x, [mut gram, mut z, mut all, mut spare]) = Tiles::with_squares(shape, room, vectors);
    x.copy_from(values, shape, &inverse_norms(values, shape));
    let coefficients = <[f64; 3]>::from(COEFFICIENTS).map(|coefficient| coefficient as f32);
    for &iterations in groups(rows.min(columns) as i64, rows.max(columns) as i64) {
        gram.mirror(spare.lower_half(&x, &x));
        for done in 1..=iterations {
            z.polynomial(coefficients, &gram, spare.lower_half(&gram, &gram));
            if done < iterations {
                gram.mirror(spare.lower_half(&z, &gram));
                gram.mirror(spare.lower_half(&gram, &z));
            }
            match done {
                1 => std::mem::swap(&mut all, &mut z),
                _ => all.mirror(spare.lower_half(&z, &all)),
            }
        }
        x.multiply_by(&all);
    }
    x.copy_to(values, shape);
}

/// Returns the reciprocal of each matrix's Frobenius norm.
fn inverse_norms(values: &[f32], Shape { rows, columns, .. }: Shape) -> Vec<f32> {
    let mut sums = vec![0.0; values.len() / columns];
    let per_job = rows_per_job(sums.len(), columns);
    let parts = values.chunks(per_job * columns).zip(sums.chunks_mut(per_job));
    run(parts
        .map(|(values, sums)| move || squares_of_rows(values, columns, sums))
        .collect());
    let inverse = |sums: &[f64]| sums.iter().sum::<f64>().sqrt().max(LEAST_NORM).recip() as f32;
    sums.chunks(rows).map(inverse).collect()
}

vectorised! {
    /// Writes the sum of each row's squares to `sums`.
    fn squares_of_rows(values: &[f32], columns: usize, sums: &mut [f64]) {
        for (row, sum) in values.chunks(columns).zip(sums) {
            *sum = lane_sum(row, row, |a, b| a * b).into();
        }
    }
}

/// Returns the sizes of the groups of iterations that share one Gram matrix, in fp32.
///
/// Sharing saves nothing on a square matrix. Groups of two add no error that shows. A group of three triples the error of a
/// small matrix, and stays near the plain iteration's own error on a large one.
fn groups(short: i64, long: i64) -> &'static [usize] {
    match (2 * long >= 3 * short, short >= LARGE) {
        (false, _) => &[1; ITERATIONS],
        (true, false) => &[2, 2, 1],
        (true, true) => &[2, 3],
    }
}

/// Returns the floating-point operations for one matrix: with both savings if it takes tiles, and without them otherwise.
pub(crate) fn operations(short: i64, long: i64, kind: Kind) -> f64 {
    let (square, wide) = ((short as f64).powi(3), (short as f64).powi(2) * long as f64);
    let of_group = |&iterations: &usize| 3.0 * wide + (4 * iterations - 3) as f64 * square;
    match kind {
        Kind::Float if short >= THIN => groups(short, long).iter().map(of_group).sum(),
        _ => ITERATIONS as f64 * (4.0 * wide + 2.0 * square),
    }
}

/// Returns the Frobenius norm of each matrix, as `[n, 1, 1]`. It is never zero.
fn norms(x: &Tensor) -> Tensor {
    // Rows come first, because a CPU's norm of millions of values is inaccurate.
    let of_rows = x.norm_scalaropt_dim(2, [2], true);
    of_rows.norm_scalaropt_dim(2, [1], true).clamp_min(LEAST_NORM)
}

/// Runs all iterations on matrices `x` of the norm [`GAIN`], and writes the result to `out`. It overwrites `x`. A tall matrix
/// gets its polynomial from the right, so no matrix is copied into its transpose.
fn iterate(x: &Tensor, out: &Tensor, bands: i64) -> Result<(), TchError> {
    const { assert!(ITERATIONS % 2 == 1, "the last iteration must write to `out`") };
    let ((a, b, c), (n, rows, columns)) = (COEFFICIENTS, x.size3()?);
    let gram = Tensor::f_empty([n, rows.min(columns), rows.min(columns)], (x.kind(), x.device()))?;
    let (polynomial, linear) = (gram.f_empty_like()?, Tensor::from(b / c.sqrt()));
    for (x, next) in [(x, out), (out, x)].into_iter().cycle().take(ITERATIONS) {
        let transposed = x.transpose(1, 2);
        let (left, right) = if rows > columns {
            (&transposed, x)
        } else {
            (x, &transposed)
        };
        symmetric(&gram, left, right, false, bands)?;
        let _ = gram.f_mul_out(&polynomial, &linear)?;
        symmetric(&polynomial, &gram, &gram, true, bands)?;
        let _ = polynomial.diagonal(0, 1, 2).f_add_scalar_(a)?;
        let (left, right) = if rows > columns {
            (x, &polynomial)
        } else {
            (&polynomial, x)
        };
        product(next, left, right, false)?;
    }
    Ok(())
}

/// Computes a [`product`] whose result is symmetric. Each band of rows is computed up to the diagonal, and mirrored.
fn symmetric(out: &Tensor, a: &Tensor, b: &Tensor, add: bool, bands: i64) -> Result<(), TchError> {
    let (_, size, _) = a.size3()?;
    for band in 0..bands {
        let (start, end) = (size * band / bands, size * (band + 1) / bands);
        let rows = out.narrow(1, start, end - start);
        product(
            &rows.narrow(2, 0, end),
            &a.narrow(1, start, end - start),
            &b.narrow(2, 0, end),
            add,
        )?;
        if start > 0 {
            let mut above = out.narrow(1, 0, start).narrow(2, start, end - start);
            above.f_copy_(&rows.narrow(2, 0, start).transpose(1, 2))?;
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::cpu::widened;

    /// Two matrices whose singular values fall as steeply as those of a gradient. All after the first `rank` are zero.
    fn gradients(short: i64, long: i64, rank: i64) -> Tensor {
        let options = (Kind::Double, Device::Cpu);
        let noise = |rows: i64, columns: i64| {
            let waves = Tensor::arange(2 * rows * columns, options).square().sin();
            waves.view([2, rows, columns])
        };
        let values = Tensor::arange_start(1, rank + 1, options).pow_tensor_scalar(-1.3);
        (noise(short, rank) * values).matmul(&noise(long, rank).flip([1]).transpose(1, 2))
    }

    /// Runs the iteration as its source has it, on wide matrices.
    fn plain(x: &Tensor, kind: Kind) -> Tensor {
        let (a, b, c) = COEFFICIENTS;
        let times = |a: &Tensor, b: &Tensor| widened(a).matmul(&widened(b)).to_kind(kind);
        (0..ITERATIONS).fold((x / norms(x)).to_kind(kind), |x, _| {
            let gram = times(&x, &x.transpose(1, 2));
            &x * a + times(&(&gram * b + times(&gram, &gram) * c), &x)
        })
    }

    /// Returns the distance of `found` from the result of the plain iteration in fp64, relative to that result.
    fn error(x: &Tensor, found: &Tensor) -> f64 {
        let exact = plain(x, Kind::Double);
        ((found - &exact).norm() / exact.norm()).double_value(&[])
    }

    fn in_tiles(x: &Tensor, vectors: Vectors) -> Tensor {
        let [matrices, rows, columns] = [0, 1, 2].map(|axis| x.size()[axis] as usize);
        let shape = Shape {
            matrices,
            rows,
            columns,
        };
        let mut values = crate::transfer::host_vec(&x.to_kind(Kind::Float).contiguous());
        orthogonalise_in_tiles(&mut values, shape, &mut vec![f32::NAN; room_in_tiles(shape)], vectors);
        Tensor::from_slice(&values).view_as(x)
    }

    #[test]
    fn bands_and_tall_matrices_change_little_more_than_rounding_does() {
        let x = gradients(386, 772, 386);
        for (kind, most) in [(Kind::Float, 4.0), (Kind::BFloat16, 2.0)] {
            let plain = error(&x, &plain(&x, kind));
            for (axis, bands) in [(1, 1), (1, BANDS), (2, 1), (2, BANDS)] {
                let start = (&x * GAIN / norms(&x)).to_kind(kind).transpose(1, axis).contiguous();
                let out = start.empty_like();
                iterate(&start, &out, bands).unwrap();
                let found = error(&x, &(out.transpose(1, axis).to_kind(Kind::Double) / GAIN));
                assert!(found < most * plain, "{kind:?}, {axis}, {bands}: {found} and {plain}");
            }
        }
    }

    #[test]
    fn tiles_change_little_more_than_rounding_does_and_all_vectors_give_the_same_bits() {
        let shapes = [
            (386, 580, 16),
            (145, 145, 145),
            (128, 384, 128),
            (64, 192, 64),
            (3, 70, 3),
            (1, 5, 1),
        ];
        for (short, long, rank) in shapes {
            let x = gradients(short, long, rank);
            let plain = error(&x, &plain(&x, Kind::Float));
            let mut first = None;
            for vectors in Vectors::available() {
                let wide = in_tiles(&x, vectors);
                let tall = in_tiles(&x.transpose(1, 2), vectors).transpose(1, 2);
                for found in [&wide, &tall] {
                    let tiled = error(&x, found);
                    assert!(tiled < 3.0 * plain.max(1e-6), "{short} x {long}: {tiled} and {plain}");
                }
                assert!(wide.equal(first.get_or_insert_with(|| wide.copy())), "{vectors:?}");
            }
        }
    }

    #[test]
    fn a_gradient_of_zeros_gives_no_update() {
        let zeros = Tensor::zeros([1, LARGE, 2 * LARGE], (Kind::Float, Device::Cpu));
        assert!(orthogonalise(zeros.copy(), Kind::Float).unwrap().equal(&zeros));
        for vectors in Vectors::available() {
            assert!(in_tiles(&zeros, vectors).equal(&zeros));
        }
    }
}
