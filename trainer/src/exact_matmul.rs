//! The products of the lottery (`gradient_verify::lottery`), on any device.
//!
//! All numbers are whole, and so small that sums stay below 2^24. Single precision holds such sums exactly, in any order of
//! addition, so every device gets the same numbers.

use tch::{Device, Kind, TchError, Tensor};

use crate::cpu::{has_fast_bf16, product};
use crate::device::is_before_ampere;
use crate::transfer::download;

/// A square matrix on a device. Each product with it is rounded to bf16, and then taken modulo a prime.
pub struct RoundedProducts {
    /// `[side, side]`, in the fastest precision of the device that holds the numbers.
    factor: Tensor,
    modulus: f32,
}

impl RoundedProducts {
    /// `columns` has the factor's `side * side` numbers, column by column. They must fit into bf16.
    pub fn new(columns: &[i16], side: usize, modulus: u32, device: Device) -> Result<Self, TchError> {
        let has_bf16 = match device {
            Device::Cpu => has_fast_bf16(),
            _ => !is_before_ampere(device),
        };
        let kind = if has_bf16 { Kind::BFloat16 } else { Kind::Float };
        let columns = Tensor::f_from_slice(columns)?.f_view([side as i64, side as i64])?;
        Ok(Self {
            factor: columns.f_to_device(device)?.f_to_kind(kind)?.f_tr()?,
            modulus: modulus as f32,
        })
    }

    /// Takes rows of `first` numbers through the factor's first rows, then `depth` times through all of it, and then through its
    /// `last` first columns. Returns the results, `[rows * last]`.
    pub fn through(&self, rows: &[i16], first: usize, depth: usize, last: usize) -> Result<Vec<i16>, TchError> {
        let (b, place) = (&self.factor, (self.factor.kind(), self.factor.device()));
        let (entry, exit) = (b.f_narrow(0, 0, first as i64)?, b.f_narrow(1, 0, last as i64)?);
        let mut x = Tensor::f_from_slice(rows)?
            .f_view([-1, first as i64])?
            .f_to_device(place.1)?;
        for factor in [&entry].into_iter().chain(std::iter::repeat_n(b, depth)).chain([&exit]) {
            let sums = Tensor::f_empty([x.size()[0], factor.size()[1]], place)?;
            product(&sums, &x.f_to_kind(place.0)?, factor, false)?;
            x = sums.f_to_kind(Kind::BFloat16)?.f_to_kind(Kind::Float)?;
            reduce(&mut x, self.modulus)?;
        }
        let mut results = vec![0; x.numel()];
        download(&x.f_to_kind(Kind::Int16)?, &mut results)?;
        Ok(results)
    }
}

/// Replaces whole numbers below 2^24 by their remainders, closest to zero. Every step is exact.
fn reduce(sums: &mut Tensor, modulus: f32) -> Result<(), TchError> {
    let m = f64::from(modulus);
    let half = (m - 1.0) / 2.0;
    // Without the first remainder, adding `half` could lead beyond 2^24.
    let mut shifted = sums.f_fmod_(m)?.f_add_scalar_(half)?;
    shifted.f_remainder_(m)?.f_sub_scalar_(half).map(drop)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn remainders_are_exact_up_to_the_largest_sum() {
        for (modulus, step) in [(8191_i64, 37), (509, 41), (8191, 8191), (509, 509)] {
            let values: Vec<i64> = (-16_777_215..=16_777_215).step_by(step).collect();
            let half = (modulus - 1) / 2;
            let remainder = |value: &i64| ((value + half).rem_euclid(modulus) - half) as f32;
            let mut sums = Tensor::from_slice(&values).to_kind(Kind::Float);
            reduce(&mut sums, modulus as f32).unwrap();
            assert!(
                crate::transfer::host_vec(&sums)
                    .into_iter()
                    .eq(values.iter().map(remainder))
            );
        }
    }
}
