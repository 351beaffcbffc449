// The dry mode, which finds only the shapes of results. Their memory is never touched, so it costs nothing.
#pragma once

#include <ATen/ops/empty.h>
#include <ATen/ops/empty_like.h>

#include "arithmetic.h"

namespace simulated {
inline void compute_shapes(const c10::OperatorHandle& op, Stack& stack) {
  const std::string& name = op.schema().name();
  const auto like = [&](int i) { return at::empty_like(stack[i].toTensor()); };
  const auto fresh = [&](std::vector<int64_t> shape, int i) { return at::empty(shape, stack[i].toTensor().options()); };
  const auto shape = [&](int i) { return stack[i].toTensor().sizes().vec(); };
  const auto per_row = [&] { return at::empty(like(0).narrow(-1, 0, 1).sizes(), at::kFloat); };
  if (name == "aten::_local_scalar_dense") return void(stack = {at::Scalar(1.0)});
  if (is_among(name, {"roll", "masked_fill"})) return void(stack = {like(0)});
  if (name == "aten::_fused_rms_norm") return void(stack = {like(0), per_row()});
  if (name == "aten::_fused_rms_norm_backward") return void(stack = {like(1), like(4)});
  if (name == "aten::native_layer_norm") return void(stack = {like(0), per_row(), per_row()});
  if (name == "aten::native_layer_norm_backward") return void(stack = {like(1), like(5), like(6)});
  if (name == "aten::_scaled_dot_product_flash_attention_for_cpu") {
    return void(stack = {at::empty_like(like(0).transpose(1, 2), at::MemoryFormat::Contiguous).transpose(1, 2), per_row().squeeze(-1)});
  }
  if (name == "aten::_scaled_dot_product_flash_attention_for_cpu_backward") return void(stack = {like(1), like(2), like(3)});
  if (name == "aten::index_select") return void(stack = {fresh({shape(2)[0], shape(0).back()}, 0)});
  if (name == "aten::embedding_dense_backward") return void(stack = {fresh({stack[2].toInt(), shape(0).back()}, 0)});
  if (name == "aten::_safe_softmax") return void(stack = {like(0)});
  if (!op.hasKernelForDispatchKey(DispatchKey::Meta)) return compute(op, stack);
  for (IValue& value : stack) {
    value = map_tensors(value, [](const Tensor& t) { return t.unsafeGetTensorImpl()->is_wrapped_number() ? t : t.to(at::kMeta); });
  }
  op.callBoxed(stack);
}
}  // namespace simulated
