// Computes an operator with the CPU's kernels, and rounds matrix products as a GPU does.
#pragma once

#include <ATen/Context.h>
#include <ATen/core/dispatch/Dispatcher.h>

#include "memory.h"

namespace simulated {
using c10::IValue;
using Stack = torch::jit::Stack;

// Replaces each tensor in `value`, which may be a list.
inline IValue map_tensors(const IValue& value, const std::function<Tensor(const Tensor&)>& change) {
  if (value.isTensor()) return value.toTensor().defined() ? change(value.toTensor()) : value.toTensor();
  if (!value.isList()) return value;
  c10::impl::GenericList list(value.toList().elementType());
  for (const IValue& element : value.toListRef()) list.push_back(map_tensors(element, change));
  return list;
}

inline bool is_among(const std::string& name, std::initializer_list<const char*> names) {
  return std::any_of(names.begin(), names.end(), [&](const char* one) { return name == std::string("aten::") + one; });
}

// Rounds to 10 bits of mantissa.
inline Tensor rounded_to_tf32(const Tensor& factor) {
  return factor.clone().view(at::kInt).add_(0x1000).bitwise_and_(~0x1fff).view(at::kFloat);
}

// Computes a matrix product as tensor cores do: with rounded factors and sums in fp32. Returns false for plain fp32.
inline bool multiply_on_tensor_cores(const c10::OperatorHandle& op, Stack& stack) {
  const at::ScalarType kind = stack[0].toTensor().scalar_type();
  if (kind != at::kBFloat16 && !(kind == at::kFloat && CAPABILITY >= 80 && at::globalContext().allowTF32CuBLAS())) return false;
  const auto& arguments = op.schema().arguments();
  const bool adds = op.schema().name().find("add") != std::string::npos;
  Tensor out;
  for (size_t i = 0; i < stack.size(); i++) {
    if (!stack[i].isTensor()) continue;
    const Tensor given = stack[i].toTensor();
    TORCH_CHECK(given.scalar_type() == kind, "expected all matrices of a product to have the same dtype");
    const bool is_out = arguments[i].alias_info() != nullptr;
    if (is_out) out = given;
    stack[i] = kind == at::kFloat && !is_out && !(adds && i == 0) ? rounded_to_tf32(given) : given.to(at::kFloat);
  }
  const bool may_split = at::globalContext().allowBF16ReductionCuBLAS() == at::CuBLASReductionOption::AllowReducedPrecisionWithSplitK;
  if (SPLIT_BF16 && may_split && kind == at::kBFloat16 && op.schema().name() == "aten::mm") {
    const auto a = stack[0].toTensor().chunk(2, 1), b = stack[1].toTensor().chunk(2, 0);
    stack = {a.front().mm(b.front()).to(kind).add(a.back().mm(b.back()).to(kind))};
  } else {
    op.callBoxed(stack);
  }
  stack = {out.defined() ? out.resize_(stack[0].toTensor().sizes()).copy_(stack[0].toTensor()) : stack[0].toTensor().to(kind)};
  return true;
}

inline Tensor weighted(const Tensor& x, const c10::IValue& weight) {
  return weight.isTensor() && weight.toTensor().defined() ? x.mul(weight.toTensor()).to(x.dtype()) : x;
}

// libtorch has this pair of kernels for CUDA only. Without them, autograd would keep more than on a GPU.
inline Stack rms_norm(const Stack& given) {
  TORCH_CHECK(given[1].toIntList().size() == 1, "simulated GPU: rms_norm takes only the last axis");
  const Tensor x = given[0].toTensor();
  const double eps = given[3].isNone() ? std::numeric_limits<float>::epsilon() : given[3].toDouble();
  const Tensor inverse = x.square().mean(-1, true).add_(eps).rsqrt_();
  return {weighted(x.mul(inverse), given[2]).contiguous(), inverse};
}

inline Stack rms_norm_backward(const Stack& given) {
  const Tensor dy = given[0].toTensor(), inverse = given[3].toTensor(), normed = given[1].toTensor().mul(inverse);
  const Tensor dnormed = weighted(dy, given[4]);
  const Tensor dx = dnormed.sub(normed.mul(dnormed.mul(normed).mean(-1, true))).mul_(inverse);
  return {dx.contiguous(), dy.mul(normed).reshape({-1, dy.size(-1)}).sum(0)};
}

inline void compute(const c10::OperatorHandle& op, Stack& stack) {
  const std::string& name = op.schema().name();
  if (name == "aten::_fused_rms_norm") return void(stack = rms_norm(stack));
  if (name == "aten::_fused_rms_norm_backward") return void(stack = rms_norm_backward(stack));
  // cuDNN has a switch of its own for TF32, which libtorch starts with switched on.
  if (name == "aten::convolution" && stack[0].toTensor().scalar_type() == at::kFloat && CAPABILITY >= 80 &&
      at::globalContext().allowTF32CuDNN(at::Float32Op::CONV)) {
    for (const size_t i : {0, 1}) stack[i] = rounded_to_tf32(stack[i].toTensor());
  }
  const bool is_product = is_among(name, {"mm", "bmm", "addmm", "baddbmm"});
  if (!is_product || !multiply_on_tensor_cores(op, stack)) op.callBoxed(stack);
  // A broken card gets the first column of each product wrong.
  if (is_product && PRODUCT_ERROR != 0) stack[0].toTensor().select(-1, 0).mul_(1 + PRODUCT_ERROR);
}
}  // namespace simulated
