//! Loss and gradient by libtorch's autograd, for every device, family and precision.
//!
//! In bf16, products and attention use bfloat16, as under PyTorch's autocast. Parameters, gradient, residual stream,
//! norms and rotary embedding stay in fp32. In TF32, CUDA devices round the factors of fp32 products to 10 bits of
//! mantissa; all else is as in fp32.
//!
//! The autograd graph ends at the last hidden states. The logits are computed for some rows at a time and replaced by
//! their own gradient, as in `decoder/head.rs`. With a vocabulary of tens of thousands they are by far the largest tensor,
//! and a graph would hold them three times. Only the rows that predict a learned token get logits.
//!
//! Shapes: `tokens` `[batch, seq + 1]`, `hidden` `[rows, dim]`, `head` `[vocab, dim]`, `logits` `[rows, vocab]`.

use tch::{Device, Kind, TchError, Tensor};

use crate::config::Precision;
use crate::cpu::widened;
use crate::device::allow_tf32;
use crate::model::{Model, OutputHead, Stage, Trimmed, Weight, Weights};
use crate::sketch::InputSums;

/// Greatest memory for the fp32 logits that exist at the same time, in bytes.
pub(crate) const BYTES_ON_HOST: usize = 128 << 20;
pub(crate) const BYTES_ON_GPU: usize = 512 << 20;

/// Computes gradients of one model.
pub(crate) struct Autograd {
    kind: Kind,
    /// The gradient of the last batch, `[total]`, fp32. The optimizer may change it; the next batch overwrites it.
    pub(super) gradient: Tensor,
    pub(super) sums: InputSums,
}

/// The parameters, split into the tensors (leaves) for which autograd computes the gradients of one batch.
struct Leaves {
    /// In the order of [`Model::splits`]. The blocks' matrices, or their adapters, are converted to the working precision.
    pieces: Vec<Tensor>,
    /// Start and length of each piece in the flat vector.
    places: Vec<(i64, i64)>,
    /// The output head in the working precision, `[vocab, dim]`. It is not part of the graph, because [`cross_entropy`]
    /// computes its gradient.
    head: OutputHead,
    /// Index of the output head in `pieces`. If the head is tied, this is the embedding. `None` if it is frozen.
    head_piece: Option<usize>,
}

impl Leaves {
    fn of(model: &Model, kind: Kind) -> Result<Self, TchError> {
        let layout = model.layout();
        let mut start = 0;
        let mut place = |&len: &i64| {
            let place = (start, len);
            start += len;
            place
        };
        let places: Vec<(i64, i64)> = model.splits().iter().map(&mut place).collect();
        let leaf = |&(start, len): &(i64, i64)| {
            let piece = model.flat().f_narrow(0, start, len)?;
            let matrix = start >= layout.matrices.start as i64;
            let piece = if matrix { piece.f_to_kind(kind)? } else { piece };
            Ok(piece.set_requires_grad(true))
        };
        let pieces = places.iter().map(leaf).collect::<Result<Vec<_>, TchError>>()?;
        let head_piece = model.pieces_of(Stage::Head).pop();
        let Weights {
            trained, mut frozen, ..
        } = model.weights(&pieces, Stage::Head)?;
        let head = trained.last().map(|head| Weight::Plain(head.detach())).or(frozen.pop());
        let head = head.ok_or_else(|| TchError::Shape("a model without a head".to_owned()))?;
        let head = OutputHead::new(&head, model.config().dim, kind)?;
        Ok(Self {
            pieces,
            places,
            head,
            head_piece,
        })
    }
}

impl Autograd {
    /// Allocates the gradient of `model`. Also allows or forbids TF32 on CUDA devices. That setting holds for the whole
    /// process, so the last call decides.
    pub(crate) fn new(model: &Model, precision: Precision) -> Result<Self, TchError> {
        allow_tf32(precision == Precision::Tf32);
        Ok(Self {
            kind: precision.kind(),
            gradient: Tensor::f_zeros(model.flat().size(), (Kind::Float, model.device()))?,
            sums: InputSums::new(model.config().dim, model.device())?,
        })
    }

    /// Returns the summed loss of all pieces, divided by `targets`, in nats per token. Also returns
    /// its gradient, in the order of [`Layout`](crate::model::Layout).
    ///
    /// # Errors
    /// libtorch fails for lack of memory.
    pub(crate) fn compute(
        &mut self,
        model: &Model,
        batch: &[Trimmed],
        targets: f64,
    ) -> Result<(f64, &Tensor), TchError> {
        let leaves = Leaves::of(model, self.kind)?;
        self.sums.clear();
        let mut loss = Tensor::f_zeros([], (Kind::Float, model.device()))?;
        for (i, tokens) in batch.iter().enumerate() {
            let _ = loss.f_add_(&self.piece(model, &leaves, tokens, 1.0 / targets, i == 0)?)?;
        }
        Ok((loss.f_double_value(&[])? / targets, &self.gradient))
    }

    /// Returns the summed loss of one piece of a batch. If the piece is the first, overwrites the gradient with `scale`
    /// times that of the piece; otherwise adds it.
    fn piece(
        &mut self,
        model: &Model,
        leaves: &Leaves,
        tokens: &Trimmed,
        scale: f64,
        first: bool,
    ) -> Result<Tensor, TchError> {
        let (inputs, targets) = tokens.on(model.device())?;
        let positions = tokens.positions(model.device())?;
        let x = model.embed(&model.weights(&leaves.pieces, Stage::Embedding)?, &inputs, &positions)?;
        // The sketch needs the gradient of `x`, even if the embedding is frozen.
        let x = if x.requires_grad() {
            x
        } else {
            x.set_requires_grad(true)
        };
        let (hidden, _) = model.hidden_after(&leaves.pieces, x.shallow_clone(), &positions, None, self.kind)?;
        let (hidden, is_trained) = (targets.select(hidden)?, leaves.head_piece.is_some());
        let (loss, dhidden, dhead) =
            tch::no_grad(|| cross_entropy(&hidden.detach(), &leaves.head, &targets.tokens, scale, is_trained))?;
        // The library `tch` starts a backward pass only at a scalar. `end` is a scalar whose gradient with respect to
        // `hidden` is `dhidden`, as computed above.
        let end = (&hidden * dhidden).sum(Kind::Float);
        let untied = !model.config().tied_embeddings;
        let in_graph = |i: &usize| !untied || Some(*i) != leaves.head_piece;
        let reached: Vec<usize> = (0..leaves.pieces.len()).filter(in_graph).collect();
        let inputs: Vec<&Tensor> = reached.iter().map(|&i| &leaves.pieces[i]).chain([&x]).collect();
        let gradients = Tensor::f_run_backward(&[&end], &inputs, false, false)?;
        self.sums.add_trimmed(&gradients[reached.len()], tokens.whole)?;
        for (i, gradient) in reached.iter().zip(&gradients) {
            self.put(leaves.places[*i], gradient, first)?;
        }
        if let Some((head, dhead)) = leaves.head_piece.zip(dhead) {
            self.put(leaves.places[head], &dhead.f_view([-1])?, first && untied)?;
        }
        Ok(loss)
    }

    /// Writes `gradient` to its range of the flat gradient if `first`, otherwise adds it there.
    fn put(&self, (start, len): (i64, i64), gradient: &Tensor, first: bool) -> Result<(), TchError> {
        let mut place = self.gradient.f_narrow(0, start, len)?;
        if first {
            place.f_copy_(gradient)
        } else {
            place.f_add_(gradient).map(drop)
        }
    }
}

/// Returns the summed cross-entropy of `targets` in fp32, and `scale` times its gradients with respect to `hidden` and
/// `head`, if that `is_trained`. Negative targets do not count. Computes the logits of some rows at a time. If that takes
/// several pieces, the gradient of `head` is their sum in fp32, otherwise it has the type of `hidden`.
pub(super) fn cross_entropy(
    hidden: &Tensor,
    head: &OutputHead,
    targets: &Tensor,
    scale: f64,
    is_trained: bool,
) -> Result<(Tensor, Tensor, Option<Tensor>), TchError> {
    let (rows, vocab, kind) = (hidden.size()[0] as usize, head.vocab(), hidden.kind());
    let bytes = match hidden.device() {
        Device::Cpu => BYTES_ON_HOST,
        _ => BYTES_ON_GPU,
    };
    let most = (bytes / (4 * vocab)).max(1);
    // The number of rows per piece. There are as few pieces as the memory allows, because each adds to the whole
    // gradient of the head. All have nearly the same size.
    let piece = rows.div_ceil(rows.div_ceil(most));
    let dhidden = Tensor::f_empty_like(hidden)?;
    let mut dhead: Option<Tensor> = None; // [vocab, dim]
    let mut loss = Tensor::f_zeros([], (Kind::Float, hidden.device()))?;
    for start in (0..rows).step_by(piece.max(1)) {
        let part = |t: &Tensor| t.narrow(0, start as i64, piece.min(rows - start) as i64);
        let (x, targets) = (part(hidden), part(targets).unsqueeze(1)); // [piece, dim], [piece, 1]
        let logits = head.logits(&x)?; // [piece, vocab]
        let counts = targets.f_ge(0)?.f_to_kind(Kind::Float)?; // [piece, 1]
        let (losses, dlogits) = softmax_loss(logits, &targets.f_clamp_min(0)?)?;
        let _ = loss.f_add_(&losses.f_mul(&counts)?.f_sum(Kind::Float)?)?;
        // Each row's factor goes into the narrow side of a product, which saves a pass over the logits.
        let factors = counts.f_mul_scalar(scale)?;
        let dlogits = widened(&dlogits);
        part(&dhidden).f_copy_(&head.input_gradient(&dlogits)?.f_mul(&factors)?)?;
        if !is_trained {
            continue;
        }
        let scaled = x.f_mul(&factors)?.f_to_kind(dlogits.kind())?;
        let share = dlogits.tr().f_matmul(&scaled)?.f_to_kind(kind)?;
        dhead = Some(match dhead {
            Some(sum) => sum.f_to_kind(Kind::Float)?.f_add_(&share)?,
            None => share,
        });
    }
    Ok((loss, dhidden, dhead))
}

/// Returns the cross-entropy of each row in fp32, `[rows, 1]`, and its gradient in the type of `logits`: the softmax minus
/// the one-hot `targets` `[rows, 1]`.
fn softmax_loss(logits: Tensor, targets: &Tensor) -> Result<(Tensor, Tensor), TchError> {
    let pick = |from: &Tensor, columns: &Tensor| from.f_gather(1, columns, false)?.f_to_kind(Kind::Float);
    if logits.kind() == Kind::Float {
        let mut logarithms = logits.f_log_softmax(-1, Kind::Float)?;
        let of_target = pick(&logarithms, targets)?;
        let gradient = logarithms.f_exp_()?.f_scatter_(1, targets, &of_target.f_expm1()?)?;
        return Ok((of_target.f_neg()?, gradient));
    }
    // The target's probability may underflow, so the loss is measured from the likeliest token.
    let top = logits.f_argmax(1, true)?;
    let below_top = pick(&logits, &top)?.f_sub(&pick(&logits, targets)?)?;
    let mut softmax = logits.f_softmax(-1, logits.kind())?;
    let of_top = pick(&softmax, &top)?;
    let of_target = pick(&softmax, targets)?;
    // bf16 cannot tell 0.999 from 1, so the sum of the other probabilities stands for one minus that of the target.
    let others = softmax
        .f_scatter_value_(1, targets, 0.0)?
        .f_sum_dim_intlist(1, true, Kind::Float)?;
    let losses = of_target.f_add(&others)?.f_div(&of_top)?.f_log()?.f_add(&below_top)?;
    let gradient = softmax.f_scatter_(1, targets, &others.f_neg()?.f_to_kind(logits.kind())?)?;
    Ok((losses, gradient))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::{Family, ModelConfig};
    use crate::model::{init_flat, token_tensor};
    use crate::transfer::host_vec;

    fn model(family: Family, tied_embeddings: bool) -> Model {
        let config = ModelConfig {
            family,
            vocab_size: 64,
            dim: 32,
            layers: 2,
            heads: 4,
            kv_heads: if family == Family::Gpt2 { 4 } else { 2 },
            tied_embeddings,
            ..ModelConfig::demo()
        };
        let mut model = Model::new(&config, Device::Cpu).unwrap();
        // Larger weights than initial ones make attention matter. The weights of norms (1.0) stay.
        let larger = |&x: &f32| if x == 1.0 { x } else { 3.0 * x };
        let larger: Vec<f32> = init_flat(&config, 3).iter().map(larger).collect();
        model.load_flat(&larger).unwrap();
        model
    }

    fn tokens(batch: usize, seq: usize) -> Vec<Vec<u32>> {
        let all = (0..batch * (seq + 1)).map(|i| (i * i * 7 + i / 5) as u32 % 64);
        Vec::from_iter(all).chunks(seq + 1).map(<[u32]>::to_vec).collect()
    }

    /// `|a - b| / |b|`
    fn distance(a: &[f32], b: &[f32]) -> f64 {
        let norm = |x: &mut dyn Iterator<Item = f32>| x.map(|x| f64::from(x).powi(2)).sum::<f64>().sqrt();
        norm(&mut a.iter().zip(b).map(|(a, b)| a - b)) / norm(&mut b.iter().copied())
    }

    #[test]
    fn the_gradient_equals_that_of_whole_logits_for_every_family_in_pieces_or_not() {
        for (family, tied) in [
            (Family::Llama, false),
            (Family::Llama, true),
            (Family::Qwen2, true),
            (Family::Qwen3, false),
            (Family::Gpt2, true),
        ] {
            let (model, batch) = (model(family, tied), tokens(4, 16));
            let tokens = token_tensor(&batch, 17, Device::Cpu);
            let (loss, expected) = model.loss_and_gradient(&tokens).unwrap();
            let (loss, expected) = (loss.double_value(&[]), host_vec(&expected));
            for (precision, bound) in [
                (Precision::Fp32, 1e-6),
                (Precision::Tf32, 1e-6),
                (Precision::Bf16, 2e-2),
            ] {
                for pieces in [1, 2] {
                    let mut autograd = Autograd::new(&model, precision).unwrap();
                    let pieces = Trimmed::split(&batch, 4 / pieces, Device::Cpu);
                    let (found_loss, found) = autograd.compute(&model, &pieces, 64.0).unwrap();
                    assert!(
                        (found_loss - loss).abs() < bound * loss,
                        "{family:?} {precision:?}: {found_loss} {loss}"
                    );
                    assert_eq!(found.kind(), Kind::Float);
                    let distance = distance(&host_vec(found), &expected);
                    assert!(distance < bound, "{family:?} {precision:?}: {distance:e}");
                }
            }
        }
    }

    #[test]
    fn rows_in_many_pieces_give_the_gradient_of_one() {
        // A vocabulary so large that a piece holds three rows.
        let (rows, vocab) = (7, BYTES_ON_HOST as i64 / 4 / 3);
        let hidden = Tensor::arange(rows * 2, (Kind::Float, Device::Cpu)).view([rows, 2]) * 0.1;
        // Most of `head` is zero: sums over ten million values would test how a processor rounds, not how rows are
        // divided.
        let head = Tensor::zeros([vocab, 2], (Kind::Float, Device::Cpu));
        let words = Tensor::arange(2000, (Kind::Float, Device::Cpu)).view([1000, 2]);
        head.narrow(0, 0, 1000).copy_(&words.sin());
        let targets = Tensor::arange(rows, (Kind::Int64, Device::Cpu));
        let output = OutputHead::new(&Weight::Plain(head.detach()), 2, Kind::Float).unwrap();
        let (loss, dhidden, dhead) = cross_entropy(&hidden, &output, &targets, 0.5, true).unwrap();
        let (hidden, head) = (hidden.set_requires_grad(true), head.set_requires_grad(true));
        let whole =
            hidden
                .matmul(&head.tr())
                .cross_entropy_loss(&targets, None::<&Tensor>, tch::Reduction::Sum, -100, 0.0);
        let expected = Tensor::run_backward(&[&(&whole * 0.5)], &[&hidden, &head], false, false);
        assert!((loss.double_value(&[]) - whole.double_value(&[])).abs() < 1e-5 * whole.double_value(&[]));
        for (found, expected) in [dhidden, dhead.unwrap()].iter().zip(&expected) {
            let distance = distance(&host_vec(found), &host_vec(expected));
            assert!(distance < 1e-5, "{distance:e}");
        }
    }

    #[test]
    fn the_softmax_in_bf16_is_exact_for_sure_hopeless_and_undecided_rows() {
        let targets = Tensor::from_slice2(&[[0_i64]]);
        for row in [
            [9.0_f32, 0.0, 1.0],
            [-200.0, 3.0, 2.0],
            [0.0, 0.0, 0.0],
            [1.0, 2.5, -1.0],
        ] {
            let [expected, found] = [Kind::Float, Kind::BFloat16].map(|kind| {
                let (loss, gradient) = softmax_loss(Tensor::from_slice2(&[row]).to_kind(kind), &targets).unwrap();
                [host_vec(&loss), host_vec(&gradient)]
            });
            assert!(distance(&found[0], &expected[0]) < 5e-3, "{found:?} {expected:?}");
            assert!(distance(&found[1], &expected[1]) < 8e-3, "{found:?} {expected:?}");
        }
    }
}
