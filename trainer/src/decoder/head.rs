//! The output head and the cross-entropy, forward and backward, for some rows at a time.
//!
//! With a vocabulary of tens of thousands, the logits of a whole batch are larger than the model, and an autograd graph
//! keeps several copies. Here the logits exist for one piece at a time: as many rows as the device's memory allows. The loss is
//! the last operation of the forward pass, so the gradient of these logits can be computed at once and overwrites them.
//!
//! Shapes: `hidden` `[rows, dim]`, `weight` `[vocab, dim]`, `targets` `[rows]`, `logits = hidden weight^T`.

use tch::{Kind, TchError, Tensor};

use super::plan::Plan;
use crate::cpu::product;
use crate::kernels::Kernels;

/// Inputs of the loss, and the buffer for the gradient of `hidden`.
pub(crate) struct Loss<'a> {
    pub(crate) hidden: &'a Tensor,
    pub(crate) weight: &'a Tensor,
    /// The right token of each row, below `vocab`. Rows with a negative target do not count.
    pub(crate) targets: &'a Tensor,
    /// Factor on the summed loss before its gradients are taken.
    pub(crate) scale: f32,
    pub(crate) dhidden: &'a Tensor,
}

/// Called for each piece with the gradient of its logits, `dlogits`, its `hidden` states, and whether the piece is the
/// first. `dlogits^T hidden` is the piece's part of the weight's gradient.
pub(crate) type WeightGradient<'a> = dyn FnMut(&Tensor, &Tensor, bool) -> Result<(), TchError> + 'a;

/// The buffer for the logits of one piece.
pub(crate) struct Head {
    /// Rows per piece, and the elements from one row to the next.
    piece: usize,
    stride: usize,
    logits: Tensor,
}

impl Head {
    pub(super) fn new(plan: &Plan) -> Result<Self, TchError> {
        let [piece, stride] = Self::sizes(plan);
        let logits = plan.memory().buffer(piece * stride, plan.kind)?;
        Ok(Self { piece, stride, logits })
    }

    fn sizes(plan: &Plan) -> [usize; 2] {
        let (rows, stride) = (
            plan.rows(),
            plan.config.vocab_size.next_multiple_of(plan.memory().alignment),
        );
        // Pieces of nearly equal size: a short last piece would cost as much memory traffic as a full one.
        let is_short = plan.checkpoint && !plan.memory().keeps;
        let most = ((plan.memory().logits >> usize::from(is_short)) / stride).max(1);
        [rows.div_ceil(rows.div_ceil(most)), stride]
    }

    /// Returns the bytes of the logits and the losses.
    pub(crate) fn bytes(plan: &Plan) -> u128 {
        (Self::sizes(plan).iter().product::<usize>() * plan.kind.elt_size_in_bytes() + 4 * plan.rows()) as u128
    }

    /// Returns the cross-entropy of each row in nats. The gradients of their sum go to `loss.dhidden` and `weight_gradient`.
    pub(super) fn run(
        &self,
        kernels: &dyn Kernels,
        loss: Loss<'_>,
        weight_gradient: &mut WeightGradient<'_>,
    ) -> Result<Tensor, TchError> {
        let (rows, vocab) = (loss.targets.numel(), loss.weight.size()[0]);
        let losses = Tensor::f_empty([rows as i64], (Kind::Float, loss.hidden.device()))?;
        for first in (0..rows).step_by(self.piece) {
            let count = self.piece.min(rows - first) as i64;
            let part = |tensor: &Tensor| tensor.narrow(0, first as i64, count);
            let (hidden, logits) = (
                part(loss.hidden),
                self.logits.f_as_strided([count, vocab], [self.stride as i64, 1], 0)?,
            );
            product(&logits, &hidden, &loss.weight.tr(), false)?;
            kernels.cross_entropy(&logits, &part(loss.targets), loss.scale, &part(&losses))?;
            product(&part(loss.dhidden), &logits, loss.weight, false)?;
            weight_gradient(&logits, &hidden, first == 0)?;
        }
        Ok(losses)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::ModelConfig;
    use crate::cpu::passes::cross_entropy;
    use crate::kernels::Cpu;
    use tch::{Device, Reduction};

    fn plan(rows: usize, vocab_size: usize) -> Plan {
        Plan {
            config: ModelConfig {
                vocab_size,
                ..ModelConfig::demo()
            },
            lora: None,
            device: Device::Cpu,
            kind: Kind::Float,
            batch: 1,
            seq: rows,
            checkpoint: false,
        }
    }

    fn noise(shape: [i64; 2], salt: f64) -> Tensor {
        let len = shape[0] * shape[1];
        (Tensor::arange(len, (Kind::Double, Device::Cpu)) * salt)
            .sin()
            .to_kind(Kind::Float)
            .view(shape)
    }

    #[test]
    fn pieces_equal_the_whole_by_libtorch() {
        let (rows, vocab, dim) = (37, 50, 12);
        let (hidden, weight) = (noise([rows, dim], 1.7), noise([vocab, dim], 2.3));
        let targets: Vec<i64> = (0..rows).map(|i| (i * i) % vocab).collect();
        let (hidden, weight) = (hidden.set_requires_grad(true), weight.set_requires_grad(true));
        let whole = hidden.matmul(&weight.tr()).cross_entropy_loss(
            &Tensor::from_slice(&targets),
            None::<&Tensor>,
            Reduction::Mean,
            -100,
            0.0,
        );
        let expected = Tensor::run_backward(&[&whole], &[&hidden, &weight], false, false);

        let mut head = Head::new(&plan(rows as usize, vocab as usize)).unwrap();
        head.piece = 10; // the last piece has seven rows
        let (dhidden, dweight) = (hidden.detach().zeros_like(), weight.detach().zeros_like());
        let loss = Loss {
            hidden: &hidden.detach(),
            weight: &weight.detach(),
            targets: &Tensor::from_slice(&targets),
            scale: 1.0 / rows as f32,
            dhidden: &dhidden,
        };
        let mut pieces = 0;
        let losses = head.run(&Cpu::new(), loss, &mut |dlogits, hidden, first| {
            pieces += 1;
            product(&dweight, &dlogits.tr(), hidden, !first)
        });
        assert_eq!(pieces, 4);
        assert!((losses.unwrap().mean(Kind::Double).double_value(&[]) - whole.double_value(&[])).abs() < 1e-6);
        for (found, expected) in [&dhidden, &dweight].into_iter().zip(&expected) {
            assert!((found - expected).abs().max().double_value(&[]) < 1e-7);
        }
    }

    #[test]
    fn pieces_fit_their_memory_and_are_nearly_equal() {
        assert_eq!(Head::sizes(&plan(2048, 256))[0], 2048);
        let piece = Head::sizes(&plan(2048, 50_257))[0];
        assert!(
            piece * 50_257 * 4 <= 128 << 20 && 2048_usize.div_ceil(piece) * piece < 2048 + 8,
            "{piece}"
        );
        assert_eq!(Head::sizes(&plan(3, 1 << 30))[0], 1);
    }

    #[test]
    fn a_logit_that_is_no_number_makes_the_loss_none() {
        let mut logits = vec![1.0_f32, f32::NAN, 0.0, 2.0, 1.0, 0.0];
        let mut loss = [0.0; 2];
        cross_entropy(&mut logits, 3, &[0, 0], 1.0, &mut loss);
        assert!(loss[0].is_nan() && loss[1].is_finite());
    }
}
