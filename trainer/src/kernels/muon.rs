//! A step of Muon, as the backends get it. `optimizer/muon.rs` explains the method, and forms the batches.

use tch::{Device, Kind, TchError, Tensor};

use super::newton_schulz::{GAIN, orthogonalise};

/// Matrices of one shape that are orthogonalised together. `short` and `long` are their sides.
pub(crate) struct Batch {
    pub short: i64,
    pub long: i64,
    pub stacks: Vec<Stack>,
}

impl Batch {
    pub fn matrices(&self) -> i64 {
        self.stacks.iter().map(|stack| stack.shape[0]).sum()
    }

    /// Returns the factor on an orthogonalised update.
    pub(super) fn factor(&self, lr: f64) -> f64 {
        -lr * 0.2 * (self.long as f64).sqrt()
    }
}

/// The same matrix, such as `q_proj`, of consecutive blocks.
pub(crate) struct Stack {
    /// Index of the first element among the matrices of all blocks.
    pub offset: i64,
    /// `[blocks, rows, columns]`
    pub shape: [i64; 3],
    pub block_len: i64,
}

impl Stack {
    /// Returns the stack as a view of the flat matrices of all blocks.
    fn view(&self, flat: &Tensor) -> Result<Tensor, TchError> {
        let from_start = flat.f_slice(0, self.offset, None, 1)?;
        from_start.f_as_strided(self.shape, [self.block_len, self.shape[2], 1], None)
    }
}

/// The arguments of one step. The three tensors are flat and in fp32, and hold the matrices of all blocks.
pub(crate) struct MuonStep<'a> {
    pub batches: &'a [Batch],
    pub params: &'a Tensor,
    pub gradient: &'a Tensor,
    /// Decaying mean of the gradient.
    pub mean: &'a Tensor,
    /// Factor on the gradient (clipping).
    pub scale: f64,
    pub momentum: f64,
    pub lr: f64,
    pub weight_decay: f64,
    /// Working precision of the iteration.
    pub kind: Kind,
    /// The device of the iteration. For a streamed model, the rest of the step happens on the host.
    pub device: Device,
}

impl MuonStep<'_> {
    /// Returns the factor by which the parameters decay.
    pub(super) fn keep(&self) -> f64 {
        1.0 - self.lr * self.weight_decay
    }

    /// Updates the matrices of one batch. `direction` gets a stack's gradient and mean, and writes a multiple of Nesterov's
    /// direction to its third tensor. `apply` gets a stack's parameters, their update, and the factor on that.
    pub(super) fn update(
        &self,
        batch: &Batch,
        direction: impl Fn(Tensor, Tensor, Tensor) -> Result<(), TchError>,
        apply: impl Fn(Tensor, Tensor, f64) -> Result<(), TchError>,
    ) -> Result<(), TchError> {
        let counts = Vec::from_iter(batch.stacks.iter().map(|stack| stack.shape[0]));
        let ([_, rows, columns], home) = (batch.stacks[0].shape, self.params.device());
        let directions = Tensor::f_empty([batch.matrices(), rows, columns], (Kind::Float, home))?;
        for (stack, part) in batch.stacks.iter().zip(directions.f_split_with_sizes(&counts, 0)?) {
            direction(stack.view(self.gradient)?, stack.view(self.mean)?, part)?;
        }
        let update = moved(orthogonalise(moved(directions, self.device)?, self.kind)?, home)?;
        for (stack, part) in batch.stacks.iter().zip(update.f_split_with_sizes(&counts, 0)?) {
            apply(stack.view(self.params)?, part, batch.factor(self.lr) / GAIN)?;
        }
        Ok(())
    }
}

/// Returns a tensor on `device`, and gives up the caller's handle, so that the memory can be freed early.
fn moved(tensor: Tensor, device: Device) -> Result<Tensor, TchError> {
    tensor.f_to_device(device)
}
