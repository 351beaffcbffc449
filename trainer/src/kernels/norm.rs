//! The length of a gradient.

use tch::{Device, TchError, Tensor};

/// Returns the L2 norms of some parts of a flat tensor, `[parts]`, without waiting for its device.
///
/// On a CPU, libtorch sums all squares in fp32, which loses 2% of the norm of 135 million values. Auditors on other machines
/// would get other numbers, so the parts are short there.
pub(crate) fn partial_norms(flat: &Tensor) -> Result<Tensor, TchError> {
    let parts = match flat.device() {
        Device::Cpu => flat.f_split(1 << 20, 0)?,
        _ => vec![flat.shallow_clone()],
    };
    Tensor::f_stack(&parts.iter().map(Tensor::f_norm).collect::<Result<Vec<_>, _>>()?, 0)
}

/// Returns the norm of a tensor from its [`partial_norms`].
pub(crate) fn norm_of_parts(norms: &[f32]) -> f64 {
    norms.iter().map(|norm| f64::from(*norm).powi(2)).sum::<f64>().sqrt()
}

/// Returns the L2 norm of a flat tensor.
pub(crate) fn norm_of(flat: &Tensor) -> Result<f64, TchError> {
    Ok(norm_of_parts(&Vec::try_from(partial_norms(flat)?)?))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_norm_of_a_long_gradient_is_accurate() {
        let gradient = Tensor::randn([40_000_000], (tch::Kind::Float, Device::Cpu));
        let exact = gradient.square().sum(tch::Kind::Double).sqrt().double_value(&[]);
        assert!((norm_of(&gradient).unwrap() / exact - 1.0).abs() < 1e-4);
    }
}
