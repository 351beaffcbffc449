//! AdamW (arXiv 1711.05101) over ranges of a flat vector.

use tch::{Kind, TchError, Tensor};

use super::group::Group;
use crate::config::OptimizerConfig;
use crate::kernels::{AdamWStep, Kernels};
use crate::placement::Placement;

/// Decaying means of the gradient and its square. They cover the whole flat vector, or only the part before the
/// matrices if Muon updates the matrices.
pub(super) struct AdamW {
    pub(super) mean: Tensor,
    pub(super) square: Tensor,
    pub(super) steps: i32,
}

impl AdamW {
    pub(super) fn new(len: usize, placement: &Placement) -> Result<Self, TchError> {
        Ok(Self {
            mean: placement.zeros(len, Kind::Float)?,
            square: placement.zeros(len, Kind::Float)?,
            steps: 0,
        })
    }

    /// Runs one step on `groups`. It may overwrite the gradient.
    pub(super) fn step(
        &mut self,
        kernels: &dyn Kernels,
        config: &OptimizerConfig,
        groups: &[Group],
        [params, gradient]: [&Tensor; 2],
        scale: f64,
        lr: f64,
    ) -> Result<(), TchError> {
        self.steps += 1;
        for group in groups {
            let step = AdamWStep {
                steps: self.steps,
                scale,
                lr: lr * group.lr_ratio,
                beta1: config.beta1,
                beta2: config.beta2,
                decay: group.decay,
                eps: group.eps,
            };
            for piece in group.pieces([params, gradient, &self.mean, &self.square]) {
                kernels.adamw(piece.each_ref(), &step)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use tch::Device;

    use super::*;
    use crate::kernels::{Cpu, Plain};
    use crate::transfer::host_vec;

    /// The algorithm of the paper, one element at a time in double precision.
    fn reference(params: &mut [f64], gradients: &[Vec<f32>], config: &OptimizerConfig, group: &Group, lr: f64) {
        let (mut m, mut v) = (vec![0.0; params.len()], vec![0.0; params.len()]);
        for (t, gradient) in gradients.iter().enumerate() {
            let t = t as i32 + 1;
            for i in 0..params.len() {
                let g = f64::from(gradient[i]);
                m[i] = config.beta1 * m[i] + (1.0 - config.beta1) * g;
                v[i] = config.beta2 * v[i] + (1.0 - config.beta2) * g * g;
                let m_hat = m[i] / (1.0 - config.beta1.powi(t));
                let v_hat: f64 = v[i] / (1.0 - config.beta2.powi(t));
                params[i] -= lr * group.decay * params[i] + lr * m_hat / (v_hat.sqrt() + group.eps);
            }
        }
    }

    fn noise(seed: u64, len: usize) -> Vec<f32> {
        let mut bytes = vec![0; 4 * len];
        blake3::Hasher::new()
            .update(&seed.to_le_bytes())
            .finalize_xof()
            .fill(&mut bytes);
        bytes
            .as_chunks::<4>()
            .0
            .iter()
            .map(|b| i32::from_le_bytes(*b) as f32 / 2e9)
            .collect()
    }

    #[test]
    fn the_cpus_pass_and_libtorchs_equal_the_reference() {
        let config = OptimizerConfig::default();
        let groups =
            [(0..600, 0.1, 0.05, 3.0), (600..1000, 0.0, 1e-8, 1.0)].map(|(range, decay, eps, lr_ratio)| Group {
                range,
                decay,
                eps,
                lr_ratio,
            });
        let start = noise(1, 1000);
        let gradients: Vec<Vec<f32>> = (0..5).map(|step| noise(10 + step, 1000)).collect();
        let mut expected: Vec<f64> = start.iter().map(|&x| f64::from(x)).collect();
        for group @ Group { range, .. } in &groups {
            let part: Vec<Vec<f32>> = gradients.iter().map(|g| g[range.clone()].to_vec()).collect();
            reference(
                &mut expected[range.clone()],
                &part,
                &config,
                group,
                0.01 * group.lr_ratio,
            );
        }
        for (path, kernels) in [("cpu", &Cpu::new() as &dyn Kernels), ("plain", &Plain)] {
            let params = Tensor::from_slice(&start);
            let mut state = AdamW::new(1000, &Device::Cpu.into()).unwrap();
            for gradient in &gradients {
                // Half the gradient with twice the scale, so that the test covers the scale.
                let gradient = Tensor::from_slice(gradient) * 0.5;
                state
                    .step(kernels, &config, &groups, [&params, &gradient], 2.0, 0.01)
                    .unwrap();
            }
            for (found, expected) in host_vec(&params).iter().zip(&expected) {
                assert!(
                    (f64::from(*found) - expected).abs() < 1e-5,
                    "{path}: {found} {expected}"
                );
            }
        }
    }
}
