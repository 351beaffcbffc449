//! The length of a gradient.

use tch::{Device, Tensor};

/// Returns the L2 norm of a flat tensor. On a CPU, libtorch sums all squares in fp32, which loses 2% of the norm of 135
/// million values. Auditors on other machines would get other numbers, so this function sums short pieces.
pub(crate) fn norm_of(flat: &Tensor) -> f64 {
    let pieces = match flat.device() {
        Device::Cpu => flat.split(1 << 20, 0),
        _ => vec![flat.shallow_clone()],
    };
    pieces
        .iter()
        .map(|piece| piece.norm().double_value(&[]).powi(2))
        .sum::<f64>()
        .sqrt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_norm_of_a_long_gradient_is_accurate() {
        let gradient = Tensor::randn([40_000_000], (tch::Kind::Float, Device::Cpu));
        let exact = gradient.square().sum(tch::Kind::Double).sqrt().double_value(&[]);
        assert!((norm_of(&gradient) / exact - 1.0).abs() < 1e-4);
    }
}
