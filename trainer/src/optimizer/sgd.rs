//! Stochastic gradient descent with momentum over ranges of a flat vector, as in PyTorch: `b = momentum b + g + decay
//! params`, then `params -= lr b`.
//!
//! Source: I. Sutskever and others, "On the importance of initialization and momentum in deep learning" (ICML 2013),
//! without Nesterov's change and without dampening.

use std::ops::Range;

use tch::{Kind, TchError, Tensor};

use super::group::Group;
use crate::config::OptimizerConfig;
use crate::cpu::{host_slice, host_slice_mut, rows_per_job, run, vectorised};
use crate::placement::Placement;

/// Most elements that tensor operations update at once. They make three temporary copies of them.
pub(crate) const SGD_PIECE: usize = 1 << 24;

pub(super) struct Sgd {
    momentum: f32,
    pub(super) buffer: Tensor,
}

/// Constants that the update of every element of a range uses in one step.
#[derive(Clone, Copy)]
struct Scalars {
    momentum: f32,
    /// Factor on the gradient (clipping).
    scale: f32,
    decay: f32,
    lr: f32,
}

impl Sgd {
    pub(super) fn new(config: &OptimizerConfig, len: usize, placement: &Placement) -> Result<Self, TchError> {
        Ok(Self {
            momentum: config.momentum as f32,
            buffer: placement.zeros(len, Kind::Float)?,
        })
    }

    /// Runs one step on `groups`.
    pub(super) fn step(&mut self, groups: &[Group], params: &mut Tensor, gradient: &Tensor, scale: f64, lr: f64) {
        for Group { range, decay, .. } in groups {
            let scalars = Scalars {
                momentum: self.momentum,
                scale: scale as f32,
                decay: *decay as f32,
                lr: lr as f32,
            };
            if self.fused(range, params, gradient, scalars).is_none() {
                for start in range.clone().step_by(SGD_PIECE) {
                    self.by_tensors(&(start..range.end.min(start + SGD_PIECE)), params, gradient, scalars);
                }
            }
        }
    }

    /// Runs one step in a single pass over host memory. Returns `None` if the tensors are on another device.
    fn fused(&mut self, range: &Range<usize>, params: &mut Tensor, gradient: &Tensor, scalars: Scalars) -> Option<()> {
        let params = &mut host_slice_mut(params)?[range.clone()];
        let gradient = &host_slice(gradient)?[range.clone()];
        let buffer = &mut host_slice_mut(&mut self.buffer)?[range.clone()];
        let part = rows_per_job(range.len(), 1);
        let jobs = params
            .chunks_mut(part)
            .zip(gradient.chunks(part))
            .zip(buffer.chunks_mut(part));
        run(jobs.map(|((t, g), b)| move || update(t, g, b, scalars)).collect());
        Some(())
    }

    /// Runs one step with tensor operations, on any device.
    fn by_tensors(&mut self, range: &Range<usize>, params: &Tensor, gradient: &Tensor, c: Scalars) {
        let part = |t: &Tensor| t.detach().narrow(0, range.start as i64, range.len() as i64);
        let (mut params, mut buffer) = (part(params), part(&self.buffer));
        let gradient = part(gradient) * f64::from(c.scale) + &params * f64::from(c.decay);
        let _ = buffer.g_mul_scalar_(f64::from(c.momentum));
        let _ = buffer.g_add_(&gradient);
        let _ = params.g_sub_(&(buffer * f64::from(c.lr)));
    }
}

vectorised! {
    /// Updates equally long slices, element by element.
    fn update(params: &mut [f32], gradient: &[f32], buffer: &mut [f32], c: Scalars) {
        for ((t, &g), b) in params.iter_mut().zip(gradient).zip(buffer) {
            *b = *b * c.momentum + (g * c.scale + *t * c.decay);
            *t -= c.lr * *b;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cpu::host_vec;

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
        for fused in [true, false] {
            let mut params = Tensor::from_slice(&start);
            let mut sgd = Sgd::new(&config, 100, &tch::Device::Cpu.into()).unwrap();
            for gradient in &gradients {
                // Half the gradient with twice the scale, so that the test covers the scale.
                let gradient = Tensor::from_slice(gradient) * 0.5;
                if fused {
                    sgd.step(&groups, &mut params, &gradient, 2.0, 0.01);
                    continue;
                }
                for Group { range, decay, .. } in &groups {
                    let scalars = Scalars {
                        momentum: sgd.momentum,
                        scale: 2.0,
                        decay: *decay as f32,
                        lr: 0.01,
                    };
                    sgd.by_tensors(range, &params, &gradient, scalars);
                }
            }
            for (found, expected) in host_vec(&params).iter().zip(&expected) {
                assert!((f64::from(*found) - expected).abs() < 1e-6, "{found} {expected}");
            }
        }
    }
}
