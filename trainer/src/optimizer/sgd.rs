//! Stochastic gradient descent with momentum over ranges of a flat vector, as in PyTorch: `b = momentum b + g + decay
//! params`, then `params -= lr b`.
//!
//! Source: I. Sutskever and others, "On the importance of initialization and momentum in deep learning" (ICML 2013),
//! without Nesterov's change and without dampening.

use tch::{Kind, TchError, Tensor};

use super::group::Group;
use crate::config::OptimizerConfig;
use crate::kernels::{Kernels, SgdScalars};
use crate::placement::Placement;

pub(super) struct Sgd {
    momentum: f32,
    pub(super) buffer: Tensor,
}

impl Sgd {
    pub(super) fn new(config: &OptimizerConfig, len: usize, placement: &Placement) -> Result<Self, TchError> {
        Ok(Self {
            momentum: config.momentum as f32,
            buffer: placement.zeros(len, Kind::Float)?,
        })
    }

    /// Runs one step on `groups`.
    pub(super) fn step(
        &mut self,
        kernels: &dyn Kernels,
        groups: &[Group],
        [params, gradient]: [&Tensor; 2],
        scale: f64,
        lr: f64,
    ) -> Result<(), TchError> {
        for group in groups {
            let scalars = SgdScalars {
                momentum: self.momentum,
                scale: scale as f32,
                decay: group.decay as f32,
                lr: lr as f32,
            };
            for piece in group.pieces([params, gradient, &self.buffer]) {
                kernels.sgd(piece.each_ref(), scalars)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::kernels::{Cpu, Plain};
    use crate::transfer::host_vec;

    /// Applies the same rule to one element at a time, in double precision.
    fn reference(params: &mut [f64], gradients: &[Vec<f32>], momentum: f64, decay: f64, lr: f64) {
        for (i, params) in params.iter_mut().enumerate() {
            let mut buffer = 0.0;
            for gradient in gradients {
                buffer = momentum * buffer + f64::from(gradient[i]) + decay * *params;
                *params -= lr * buffer;
            }
        }
    }

    #[test]
    fn the_fused_pass_and_the_tensor_operations_equal_the_reference() {
        let config = OptimizerConfig::default();
        let groups = [(0..70, 0.1), (70..100, 0.0)].map(|(range, decay)| Group {
            range,
            decay,
            eps: 0.0,
            lr_ratio: 1.0,
        });
        let value = |i: usize, salt: usize| ((i * 37 + salt * 53) % 64) as f32 / 64.0 - 0.5;
        let start: Vec<f32> = (0..100).map(|i| value(i, 0)).collect();
        let gradients: Vec<Vec<f32>> = (1..8).map(|step| (0..100).map(|i| value(i, step)).collect()).collect();
        let mut expected: Vec<f64> = start.iter().map(|&x| f64::from(x)).collect();
        for Group { range, decay, .. } in &groups {
            let part: Vec<Vec<f32>> = gradients.iter().map(|g| g[range.clone()].to_vec()).collect();
            reference(&mut expected[range.clone()], &part, config.momentum, *decay, 0.01);
        }
        for kernels in [&Cpu::new() as &dyn Kernels, &Plain] {
            let params = Tensor::from_slice(&start);
            let mut sgd = Sgd::new(&config, 100, &tch::Device::Cpu.into()).unwrap();
            for gradient in &gradients {
                // Half the gradient with twice the scale, so that the test covers the scale.
                let gradient = Tensor::from_slice(gradient) * 0.5;
                sgd.step(kernels, &groups, [&params, &gradient], 2.0, 0.01).unwrap();
            }
            for (found, expected) in host_vec(&params).iter().zip(&expected) {
                assert!((f64::from(*found) - expected).abs() < 1e-6, "{found} {expected}");
            }
        }
    }
}
