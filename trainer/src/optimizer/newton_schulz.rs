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
use crate::cpu::{lane_sum, product, rows_per_job, run, vectorised};

/// The coefficients a, b and c of `a x + b x^3 + c x^5`, which each iteration applies to every singular value. The
/// steep slope at zero raises small singular values quickly.
pub(super) const COEFFICIENTS: (f64, f64, f64) = (3.4445, -4.7750, 2.0315);

/// Number of iterations. After five, the singular values lie between about 0.7 and 1.2.
pub(super) const ITERATIONS: usize = 5;

/// A matrix is divided by at least this norm, so a gradient of zeros gives no update.
const LEAST_NORM: f64 = 1e-7;

/// A large matrix has at least this many rows. libtorch gains nothing by the bands of a smaller one.
const LARGE: i64 = 384;

/// A matrix with fewer rows takes libtorch's products, because its tiles would hold mostly zeros.
pub(super) const THIN: i64 = 16;

/// libtorch computes a symmetric product in this many bands of rows, which takes 5/8 of the operations.
const BANDS: i64 = 4;

/// Moves the singular values of each matrix in `x` `[n, short, long]` close to one and keeps the singular vectors. The
/// products and the result use `kind`. The rounding of bfloat16 is small beside the error that five iterations leave.
pub(super) fn orthogonalise(x: Tensor, kind: Kind) -> Result<Tensor, TchError> {
    let (_, short, _) = x.size3()?;
    let is_large_on_cpu = x.device() == Device::Cpu && short >= LARGE;
    iterate(x, kind, if is_large_on_cpu { BANDS } else { 1 })
}

/// Returns the number of floats in the room that [`orthogonalise_in_tiles`] needs.
pub(super) fn room_in_tiles(shape: Shape) -> usize {
    shape.room(4)
}

/// Does the same as [`orthogonalise`] in fp32 and in place, for wide and tall matrices. It overwrites `room`.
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
pub(super) fn operations(short: i64, long: i64, kind: Kind) -> f64 {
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

fn iterate(mut x: Tensor, kind: Kind, bands: i64) -> Result<Tensor, TchError> {
    let (a, b, c) = COEFFICIENTS;
    x = x.f_div_out(&Tensor::f_empty(x.size(), (kind, x.device()))?, &norms(&x))?;
    let mut next = x.empty_like();
    for _ in 0..ITERATIONS {
        let gram = symmetric(&x, &x.transpose(1, 2), bands)?;
        let mut polynomial = symmetric(&gram, &gram, bands)?;
        let _ = polynomial.g_mul_scalar_(c);
        let _ = polynomial.g_add_(&(&gram * b));
        let _ = polynomial.diagonal(0, 1, 2).g_add_scalar_(a);
        product(&next, &polynomial, &x, false)?;
        std::mem::swap(&mut x, &mut next);
    }
    Ok(x)
}

/// Returns the products `a b`, which must be symmetric. Each band of rows is computed up to the diagonal, and mirrored.
fn symmetric(a: &Tensor, b: &Tensor, bands: i64) -> Result<Tensor, TchError> {
    let (n, size, _) = a.size3()?;
    let out = Tensor::f_empty([n, size, size], (a.kind(), a.device()))?;
    for band in 0..bands {
        let (start, end) = (size * band / bands, size * (band + 1) / bands);
        let rows = out.narrow(1, start, end - start);
        product(
            &rows.narrow(2, 0, end),
            &a.narrow(1, start, end - start),
            &b.narrow(2, 0, end),
            false,
        )?;
        if start > 0 {
            let mut above = out.narrow(1, 0, start).narrow(2, start, end - start);
            above.f_copy_(&rows.narrow(2, 0, start).transpose(1, 2))?;
        }
    }
    Ok(out)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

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

    /// Returns the distance of `found` from the result of the plain iteration in fp64, relative to that result.
    fn error(x: &Tensor, found: &Tensor) -> f64 {
        let exact = iterate(x.copy(), Kind::Double, 1).unwrap();
        ((found - &exact).norm() / exact.norm()).double_value(&[])
    }

    fn in_tiles(x: &Tensor, vectors: Vectors) -> Tensor {
        let [matrices, rows, columns] = [0, 1, 2].map(|axis| x.size()[axis] as usize);
        let shape = Shape {
            matrices,
            rows,
            columns,
        };
        let mut values = crate::cpu::host_vec(&x.to_kind(Kind::Float).contiguous());
        orthogonalise_in_tiles(&mut values, shape, &mut vec![f32::NAN; room_in_tiles(shape)], vectors);
        Tensor::from_slice(&values).view_as(x)
    }

    #[test]
    fn bands_change_little_more_than_rounding_does() {
        let x = gradients(386, 772, 386);
        for kind in [Kind::Float, Kind::BFloat16] {
            let plain = error(&x, &iterate(x.to_kind(Kind::Float), kind, 1).unwrap());
            let banded = error(&x, &orthogonalise(x.to_kind(Kind::Float), kind).unwrap());
            assert!(banded < 4.0 * plain, "{kind:?}: {banded} and {plain}");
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
            let plain = error(&x, &iterate(x.to_kind(Kind::Float), Kind::Float, 1).unwrap());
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
