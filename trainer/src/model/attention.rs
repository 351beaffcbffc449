//! Causal grouped-query attention by libtorch's operator, in a form for which it has a fused kernel.

use tch::{Kind, Tensor};

use super::attention_mask::Positions;
use crate::cpu::widened;
use crate::device::attends_in_fp32;

/// Returns attention's output, `[rows, heads * hd]`. Queries, keys and values are `[batch, heads, seq, hd]` each, with their
/// own number of heads, and the queries have these `positions`.
pub(crate) fn attend([mut q, mut k, mut v]: [Tensor; 3], positions: &Positions) -> Tensor {
    let (kind, shape, kv_heads) = (v.kind(), q.size(), k.size()[1]);
    let [heads, hd] = [shape[1], shape[3]];
    if attends_in_fp32(hd as usize, kind, q.device()) {
        [q, k, v] = [q, k, v].map(|t| t.to_kind(Kind::Float));
    }
    let [mut q, mut k, mut v] = [&q, &k, &v].map(widened);
    let mask = positions.mask(q.kind());
    let is_decoding = positions.seq == 1 && mask.is_some();
    if is_decoding {
        // The query heads of one key head count as its positions, so that the cache is not repeated below.
        q = q.reshape([shape[0], kv_heads, -1, hd]);
    } else if kv_heads != heads && q.device().is_cuda() && (q.kind() == Kind::Float || mask.is_some()) {
        // CUDA's fused kernel for fp32 and for masks takes no shared key heads, and plain products would store all
        // scores. So each key and value head is repeated for its query heads.
        [k, v] = [k, v].map(|t| t.repeat_interleave_self_int(heads / kv_heads, 1, None));
    }
    // A mask is causal already.
    let (causal, shared) = (mask.is_none(), k.size()[1] != q.size()[1]);
    let y = Tensor::scaled_dot_product_attention(&q, &k, &v, mask, 0.0, causal, None, shared);
    let y = if is_decoding { y.reshape(shape) } else { y }.to_kind(kind);
    y.transpose(1, 2).reshape([-1, heads * hd])
}
