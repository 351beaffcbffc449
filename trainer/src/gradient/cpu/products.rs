//! The products with a block's matrices, forward and backward: `out = x W^T`.
//!
//! A frozen `W` gets no gradient, which saves one of its three products. Its adapters add `thin B^T` to their columns of
//! `out`, where `thin = scale x A^T` is `[rows, rank]`. Merging them into `W` at each step would take about as many
//! operations for a few hundred rows, and a second copy of the model.

use tch::{Kind, TchError, Tensor};

use super::weights::{Adapter, Linear, Matrix};
use crate::config::{LoraConfig, ModelConfig};
use crate::cpu::{Buffer, Number, passes, product};
use crate::model::{Layout, Model, adapted_matrices};

/// The most adapters of one product.
const JOINED: usize = 3;

/// The buffers of all products.
pub(super) struct Products<N> {
    /// The trained parameters in the working precision. Empty in fp32.
    trained: Buffer<N>,
    /// The gradient of one matrix, before it is written to the flat gradient. Empty in fp32.
    dweight: Buffer<N>,
    /// `thin` of every adapter, and `scale` times its gradient for the adapters of one product.
    thin: Buffer<N>,
    dthin: Buffer<N>,
    /// The elements that each adapter has in these two.
    room: usize,
    scale: f64,
}

impl<N: Number> Products<N> {
    const IS_NARROW: bool = !matches!(N::KIND, Kind::Float);

    /// Allocates the buffers for up to `rows` tokens.
    pub fn new(config: &ModelConfig, lora: Option<LoraConfig>, rows: usize) -> Result<Self, TchError> {
        let [trained, dweight, thin, dthin] = Self::lengths(config, lora, rows).map(|len| len as usize);
        Ok(Self {
            trained: Buffer::new(trained)?,
            dweight: Buffer::new(dweight)?,
            thin: Buffer::new(thin)?,
            dthin: Buffer::new(dthin)?,
            room: dthin / JOINED,
            scale: lora.map_or(1.0, LoraConfig::scale),
        })
    }

    fn lengths(config: &ModelConfig, lora: Option<LoraConfig>, rows: usize) -> [u128; 4] {
        let widest = (config.q_dim() + 2 * config.kv_dim()).max(2 * config.ffn);
        let (trained, largest) = match lora {
            None => (config.param_count(), config.vocab_size.max(widest) * config.dim),
            Some(lora) => (
                Layout::of_adapters(config, lora).total,
                widest.max(config.dim) * lora.rank,
            ),
        };
        let room = rows as u128 * lora.map_or(0, |lora| lora.rank) as u128;
        let adapters = config.layers * adapted_matrices(config).len();
        let [trained, largest] = [trained, largest].map(|len| u128::from(Self::IS_NARROW) * len as u128);
        [trained, largest, adapters as u128 * room, JOINED as u128 * room]
    }

    /// Returns the bytes that [`Self::new`] allocates, and those of a frozen head in the working precision.
    pub fn bytes(config: &ModelConfig, lora: Option<LoraConfig>, rows: usize) -> u128 {
        let head = u128::from(Self::IS_NARROW && lora.is_some()) * (config.vocab_size * config.dim) as u128;
        size_of::<N>() as u128 * (Self::lengths(config, lora, rows).iter().sum::<u128>() + head)
    }

    /// Reads the trained parameters, after they have changed.
    pub fn refresh(&mut self, model: &Model) {
        if Self::IS_NARROW {
            model.with_flat(|flat| passes::narrow(flat, self.trained.slice_mut()));
        }
    }

    /// Returns one of the model's own matrices in the working precision.
    pub fn weight(&self, model: &Model, matrix: Matrix) -> Result<Tensor, TchError> {
        match model.frozen(matrix.range(), N::KIND)? {
            Some(frozen) => frozen.f_view(matrix.shape),
            None => Ok(self.trained(model, matrix)),
        }
    }

    fn trained(&self, model: &Model, matrix: Matrix) -> Tensor {
        if Self::IS_NARROW {
            return self.trained.view_at(matrix.at, &matrix.shape);
        }
        let len = matrix.range().len() as i64;
        model.flat().narrow(0, matrix.at as i64, len).view(matrix.shape)
    }

    /// Computes `out` from `x`, and keeps `thin`.
    pub fn forward(&self, model: &Model, linear: &Linear, x: &Tensor, out: &Tensor) -> Result<(), TchError> {
        product(out, x, &self.weight(model, linear.matrix)?.tr(), false)?;
        if !linear.bias.is_empty()
            && let Some(bias) = model.frozen(linear.bias.clone(), Kind::Float)?
        {
            let _ = out.shallow_clone().f_add_(&bias)?;
        }
        for adapter in &linear.adapters {
            let mut thin = self.slot(&self.thin, adapter.number, adapter, x);
            product(&thin, x, &self.trained(model, adapter.a).tr(), false)?;
            let _ = thin.f_mul_scalar_(self.scale)?;
            product(
                &outputs(adapter, out),
                &thin,
                &self.trained(model, adapter.b).tr(),
                true,
            )?;
        }
        Ok(())
    }

    /// Computes `dx`, the gradient of `x`, from that of the output.
    pub fn input_gradient(&self, model: &Model, linear: &Linear, dout: &Tensor, dx: &Tensor) -> Result<(), TchError> {
        product(dx, dout, &self.weight(model, linear.matrix)?, false)?;
        for (i, adapter) in linear.adapters.iter().enumerate() {
            let mut dthin = self.slot(&self.dthin, i, adapter, dout);
            product(&dthin, &outputs(adapter, dout), &self.trained(model, adapter.b), false)?;
            let _ = dthin.f_mul_scalar_(self.scale)?;
            product(dx, &dthin, &self.trained(model, adapter.a), true)?;
        }
        Ok(())
    }

    /// Writes the gradients of the adapters, or else that of the matrix, to `to`. The last call of
    /// [`Self::input_gradient`] must have had the same `linear` and `dout`.
    pub fn weight_gradients(
        &mut self,
        linear: &Linear,
        dout: &Tensor,
        x: &Tensor,
        to: &mut Gradient<'_>,
    ) -> Result<(), TchError> {
        if linear.adapters.is_empty() {
            return self.matrix_gradient(linear.matrix, dout, x, to);
        }
        for (i, adapter) in linear.adapters.iter().enumerate() {
            let thin = self.slot(&self.thin, adapter.number, adapter, x);
            let dthin = self.slot(&self.dthin, i, adapter, x);
            self.matrix_gradient(adapter.a, &dthin, x, to)?;
            self.matrix_gradient(adapter.b, &outputs(adapter, dout), &thin, to)?;
        }
        Ok(())
    }

    /// Writes `dout^T x` to the place of a trained matrix in `to`.
    pub fn matrix_gradient(
        &mut self,
        matrix: Matrix,
        dout: &Tensor,
        x: &Tensor,
        to: &mut Gradient<'_>,
    ) -> Result<(), TchError> {
        if !Self::IS_NARROW {
            return product(&to.flat.view_at(matrix.at, &matrix.shape), &dout.tr(), x, to.adds);
        }
        product(&self.dweight.view(&matrix.shape), &dout.tr(), x, false)?;
        let place = &mut to.flat.slice_mut()[matrix.range()];
        passes::widen(&self.dweight.slice()[..place.len()], place, to.adds);
        Ok(())
    }

    /// Returns a matrix `[rows, rank]` in `thin` or `dthin`, with as many rows as `like`.
    fn slot(&self, buffer: &Buffer<N>, index: usize, adapter: &Adapter, like: &Tensor) -> Tensor {
        buffer.view_at(index * self.room, &[like.size()[0], adapter.a.shape[0]])
    }
}

/// The gradient of all trained parameters.
pub(super) struct Gradient<'a> {
    pub flat: &'a mut Buffer<f32>,
    /// Whether the gradients of matrices are added to it, or overwrite it.
    pub adds: bool,
}

/// Returns the columns of `out` that an adapter changes.
fn outputs(adapter: &Adapter, out: &Tensor) -> Tensor {
    out.narrow(1, adapter.first_output, adapter.b.shape[0])
}
