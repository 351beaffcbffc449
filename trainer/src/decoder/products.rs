//! The products with a block's matrices, forward and backward: `out = x W^T`.
//!
//! A frozen `W` gets no gradient, which saves one of its three products. Its adapters add `thin B^T` to their columns of
//! `out`, where `thin = scale x A^T` is `[rows, rank]`. Merging them into `W` at each step would take about as many
//! operations for a few hundred rows, and a second copy of the model.

use tch::{Kind, TchError, Tensor};

use super::plan::Plan;
use super::weights::{Adapter, Linear, Matrix};
use crate::cpu::product;
use crate::kernels::Kernels;
use crate::model::{Layout, Model, adapted_matrices};

/// The most adapters of one product.
const JOINED: usize = 3;

/// Returns the elements of a flat tensor from `at` on as a matrix. The tensor must begin with its storage.
pub(super) fn matrix_in(flat: &Tensor, at: usize, shape: [i64; 2]) -> Tensor {
    flat.as_strided(shape, [shape[1], 1], at as i64)
}

/// The buffers of all products.
pub(super) struct Products {
    /// The working precision.
    kind: Kind,
    /// The trained parameters in bf16. Without this copy, each product converts its matrix.
    trained: Option<Tensor>,
    /// `thin` of every adapter, and then `scale` times its gradient for the adapters of one product.
    thin: Tensor,
    /// The number of adapters, and the elements that each has in `thin`.
    adapters: usize,
    room: usize,
    scale: f64,
}

impl Products {
    pub fn new(plan: &Plan) -> Result<Self, TchError> {
        let ([adapters, room], buffer) = (Self::thin_sizes(plan), |len| plan.memory().buffer(len, plan.kind));
        Ok(Self {
            kind: plan.kind,
            trained: Self::copied(plan).map(buffer).transpose()?,
            thin: buffer((adapters + JOINED) * room)?,
            adapters,
            room,
            scale: plan.lora.map_or(1.0, |lora| lora.scale()),
        })
    }

    /// Returns the products of a frozen model without adapters, which need no buffers.
    pub fn of_frozen(kind: Kind) -> Self {
        Self {
            kind,
            trained: None,
            thin: Tensor::new(),
            adapters: 0,
            room: 0,
            scale: 1.0,
        }
    }

    fn thin_sizes(plan: &Plan) -> [usize; 2] {
        let rank = plan.lora.map_or(0, |lora| lora.rank);
        [
            plan.config.layers * adapted_matrices(&plan.config).len(),
            plan.rows() * rank,
        ]
    }

    /// Returns the number of parameters in the copy, if there is one.
    fn copied(plan: &Plan) -> Option<usize> {
        let has_copy = plan.kind != Kind::Float && (plan.memory().keeps || !plan.checkpoint || plan.lora.is_some());
        has_copy.then(|| match plan.lora {
            None => plan.config.param_count(),
            Some(lora) => Layout::of_adapters(&plan.config, lora).total,
        })
    }

    /// Returns the bytes that [`Self::new`] allocates, and those of one matrix and its gradient while they are converted.
    pub fn bytes(plan: &Plan) -> u128 {
        let (config, [adapters, room]) = (&plan.config, Self::thin_sizes(plan));
        let widest = (config.q_dim() + 2 * config.kv_dim()).max(2 * config.ffn);
        let (head, largest) = (
            config.vocab_size * config.dim,
            config.vocab_size.max(widest) * config.dim,
        );
        let (converted, trained) = match (plan.lora, Self::copied(plan)) {
            _ if plan.kind == Kind::Float => (0, 0),
            (Some(lora), copied) => (head + copied.unwrap_or(0), widest.max(config.dim) * lora.rank),
            (None, copied) => (copied.unwrap_or(largest), largest),
        };
        let elements = converted as u128 + (adapters + JOINED) as u128 * room as u128;
        plan.kind.elt_size_in_bytes() as u128 * elements + plan.memory().narrow_gradient(trained, plan.kind)
    }

    /// Reads the trained parameters, after they have changed.
    pub fn refresh(&mut self, model: &Model) -> Result<(), TchError> {
        self.trained.as_mut().map_or(Ok(()), |copy| copy.f_copy_(&model.flat()))
    }

    /// Returns one of the model's own matrices in the working precision.
    pub fn weight(&self, model: &Model, matrix: Matrix) -> Result<Tensor, TchError> {
        match model.frozen(matrix.range(), self.kind)? {
            Some(frozen) => frozen.f_view(matrix.shape),
            None => self.trained(model, matrix),
        }
    }

    fn trained(&self, model: &Model, matrix: Matrix) -> Result<Tensor, TchError> {
        match &self.trained {
            Some(copy) => Ok(matrix_in(copy, matrix.at, matrix.shape)),
            None => matrix_in(&model.flat(), matrix.at, matrix.shape).f_to_kind(self.kind),
        }
    }

    /// Computes `out` from `x`, and keeps `thin`.
    pub fn forward(&self, model: &Model, linear: &Linear, x: &Tensor, out: &Tensor) -> Result<(), TchError> {
        product(out, x, &self.weight(model, linear.matrix)?.tr(), false)?;
        if !linear.bias.is_empty() {
            let _ = out.shallow_clone().f_add_(&model.vector(linear.bias.clone())?)?;
        }
        for adapter in &linear.adapters {
            let mut thin = self.slot(adapter.number, adapter, x);
            product(&thin, x, &self.trained(model, adapter.a)?.tr(), false)?;
            let _ = thin.f_mul_scalar_(self.scale)?;
            product(
                &outputs(adapter, out),
                &thin,
                &self.trained(model, adapter.b)?.tr(),
                true,
            )?;
        }
        Ok(())
    }

    /// Computes `dx`, the gradient of `x`, from that of the output.
    pub fn input_gradient(&self, model: &Model, linear: &Linear, dout: &Tensor, dx: &Tensor) -> Result<(), TchError> {
        product(dx, dout, &self.weight(model, linear.matrix)?, false)?;
        for (i, adapter) in linear.adapters.iter().enumerate() {
            let mut dthin = self.slot(self.adapters + i, adapter, dout);
            product(&dthin, &outputs(adapter, dout), &self.trained(model, adapter.b)?, false)?;
            let _ = dthin.f_mul_scalar_(self.scale)?;
            product(dx, &dthin, &self.trained(model, adapter.a)?, true)?;
        }
        Ok(())
    }

    /// Writes the gradients of the adapters, or else that of the matrix, to `to`. The last call of
    /// [`Self::input_gradient`] must have had the same `linear` and `dout`.
    pub fn weight_gradients(
        &self,
        linear: &Linear,
        dout: &Tensor,
        x: &Tensor,
        to: Gradient<'_>,
    ) -> Result<(), TchError> {
        if linear.adapters.is_empty() {
            return to.of_matrix(linear.matrix, dout, x);
        }
        for (i, adapter) in linear.adapters.iter().enumerate() {
            to.of_matrix(adapter.a, &self.slot(self.adapters + i, adapter, x), x)?;
            to.of_matrix(
                adapter.b,
                &outputs(adapter, dout),
                &self.slot(adapter.number, adapter, x),
            )?;
        }
        Ok(())
    }

    /// Returns a matrix `[rows, rank]` in `thin`, with as many rows as `like`.
    fn slot(&self, index: usize, adapter: &Adapter, like: &Tensor) -> Tensor {
        matrix_in(&self.thin, index * self.room, [like.size()[0], adapter.a.shape[0]])
    }
}

/// The gradient of all trained parameters.
#[derive(Clone, Copy)]
pub(super) struct Gradient<'a> {
    pub kernels: &'a dyn Kernels,
    pub flat: &'a Tensor,
    /// Whether the gradients of matrices are added to it, or overwrite it.
    pub adds: bool,
}

impl Gradient<'_> {
    /// Writes `dout^T x` to the place of a trained matrix.
    pub fn of_matrix(self, matrix: Matrix, dout: &Tensor, x: &Tensor) -> Result<(), TchError> {
        let place = matrix_in(self.flat, matrix.at, matrix.shape);
        self.kernels.weight_gradient(dout, x, &place, self.adds)
    }
}

/// Returns the columns of `out` that an adapter changes.
fn outputs(adapter: &Adapter, out: &Tensor) -> Tensor {
    out.narrow(1, adapter.first_output, adapter.b.shape[0])
}
