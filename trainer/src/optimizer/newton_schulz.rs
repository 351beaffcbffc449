//! Muon's Newton-Schulz iteration, `X <- Z X` with `Z = a + b A + c A A` and the Gram matrix `A = X X^T`.
//!
//! A CPU saves operations on large matrices in two ways. Both change only the rounding:
//!
//! - `A` and all its polynomials are symmetric and commute, so the lower half of their products is enough.
//! - The next Gram matrix is `Z A Z`. Several iterations can therefore run on the square matrices alone, and one product
//!   applies them to a wide `X`. Each of them multiplies the rounding error of `A` by up to `a a`, so `A` is computed anew
//!   after three at most. bfloat16 is too coarse even for that.

use tch::{Device, Kind, TchError, Tensor};

use crate::cpu::product;

/// The coefficients a, b and c of `a x + b x^3 + c x^5`, which each iteration applies to every singular value. The
/// steep slope at zero raises small singular values quickly.
pub(super) const COEFFICIENTS: (f64, f64, f64) = (3.4445, -4.7750, 2.0315);

/// Number of iterations. After five, the singular values lie between about 0.7 and 1.2.
pub(super) const ITERATIONS: usize = 5;

/// Sizes of the groups of iterations that share one Gram matrix. The first group is smaller, because its iterations raise
/// the smallest singular values most.
const SHARED: [usize; 2] = [2, ITERATIONS - 2];

/// A matrix needs at least this many rows for the savings to outweigh the cost of smaller products.
const LARGE: i64 = 384;

/// A symmetric product is computed in this many bands of rows, which takes 5/8 of the operations.
const BANDS: i64 = 4;

/// Moves the singular values of each matrix in `x` `[n, short, long]` close to one and keeps the singular vectors. The
/// products use `kind`. The rounding of bfloat16 is small compared with the error that five iterations leave.
pub(super) fn orthogonalise(x: Tensor, kind: Kind) -> Result<Tensor, TchError> {
    let (_, short, long) = x.size3()?;
    match x.device() == Device::Cpu && short >= LARGE {
        true if kind == Kind::Float && long >= 2 * short => iterate(x, kind, &SHARED, BANDS),
        true => iterate(x, kind, &[1; ITERATIONS], BANDS),
        false => iterate(x, kind, &[1; ITERATIONS], 1),
    }
}

/// Runs one group of iterations for each number in `groups`, each from one Gram matrix.
fn iterate(mut x: Tensor, kind: Kind, groups: &[usize], bands: i64) -> Result<Tensor, TchError> {
    let (a, b, c) = COEFFICIENTS;
    let norm = x
        .square()
        .sum_dim_intlist([1_i64, 2].as_slice(), true, None::<tch::Kind>)
        .sqrt()
        .clamp_min(1e-7); // [n, 1, 1]
    x = x.f_div_(&norm)?.to_kind(kind);
    let mut next = x.empty_like();
    for &iterations in groups {
        let mut gram = symmetric(&x, &x.transpose(1, 2), bands)?;
        let mut all: Option<Tensor> = None;
        for left in (0..iterations).rev() {
            let mut polynomial = symmetric(&gram, &gram, bands)?;
            let _ = polynomial.g_mul_scalar_(c);
            let _ = polynomial.g_add_(&(&gram * b));
            let _ = polynomial.diagonal(0, 1, 2).g_add_scalar_(a);
            if left > 0 {
                gram = symmetric(&polynomial, &gram, bands)?;
                gram = symmetric(&gram, &polynomial, bands)?;
            }
            all = Some(match all {
                Some(earlier) => symmetric(&polynomial, &earlier, bands)?,
                None => polynomial,
            });
        }
        if let Some(all) = all {
            product(&next, &all, &x, false)?;
            std::mem::swap(&mut x, &mut next);
        }
    }
    Ok(x.to_kind(Kind::Float))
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

    #[test]
    fn the_savings_change_little_more_than_rounding_does() {
        for (short, long, rank) in [(384, 1024, 384), (386, 772, 16), (385, 385, 385)] {
            let x = gradients(short, long, rank);
            let exact = iterate(x.copy(), Kind::Double, &[1; ITERATIONS], 1).unwrap();
            let error = |found: Tensor| ((found - &exact).norm() / exact.norm()).double_value(&[]);
            for kind in [Kind::Float, Kind::BFloat16] {
                let plain = error(iterate(x.to_kind(Kind::Float), kind, &[1; ITERATIONS], 1).unwrap());
                let saving = error(orthogonalise(x.to_kind(Kind::Float), kind).unwrap());
                assert!(saving < 4.0 * plain, "{short} x {long}, {kind:?}: {saving} and {plain}");
            }
        }
    }

    #[test]
    fn a_gradient_of_zeros_gives_no_update() {
        let zeros = Tensor::zeros([1, LARGE, 2 * LARGE], (Kind::Float, Device::Cpu));
        assert!(orthogonalise(zeros.copy(), Kind::Float).unwrap().equal(&zeros));
    }
}
