//! The hand-written passes of a Llama, Qwen2 or Qwen3 decoder, on any backend of [`crate::kernels`].
//!
//! libtorch's autograd computes the same from [`Model::logits`](crate::model::Model::logits); tests compare the two. These
//! passes are faster for three reasons. Matrix products write into buffers that already exist. The work between two
//! products is a single pass over memory. The gradient of each weight goes directly to its place in the flat vector, which
//! holds the gradients of all parameters.
//!
//! | file | content |
//! |---|---|
//! | `forward.rs` | the blocks' forward pass, which both others share |
//! | `train.rs` | loss and gradient |
//! | `infer.rs` | generation with a cache of keys and values, on a GPU |
//!
//! **bf16**: products and attention use bfloat16. Parameters, residual stream, norms, softmax, loss and gradients stay in
//! `f32`, as under PyTorch's autocast.
//!
//! Shapes are as in `model.rs`; `width = (heads + 2 kv_heads) hd`, `q_dim = heads hd`.

mod forward;
mod head;
mod infer;
mod plan;
mod products;
mod train;
mod weights;

pub(crate) use head::Head;
pub(crate) use infer::Generation;
pub(crate) use plan::Plan;
pub(crate) use train::{Batch, Training};
