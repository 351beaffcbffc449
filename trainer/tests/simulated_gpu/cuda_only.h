// libtorch's attention over texts of varying length, and its products from bf16 into fp32. The CPU has neither.
#pragma once

#include <ATen/ops/cat.h>
#include <ATen/ops/ones.h>
#include <torch/csrc/autograd/autograd.h>
#include <torch/csrc/autograd/custom_function.h>

#include "operators.h"

namespace simulated {
// The rows of one text.
struct Text {
  int64_t first_query, queries, first_key, keys;
};

inline std::vector<Text> texts_of(const Tensor& query_starts, const Tensor& key_starts, const std::optional<Tensor>& key_counts, int64_t most_queries,
                                  int64_t most_keys) {
  const auto read = [](const Tensor& numbers) {
    TORCH_CHECK(numbers.is_cuda() && numbers.scalar_type() == at::kInt, "attention takes its lengths as int32 on the GPU");
    return open_up(numbers, false, "attention");
  };
  const Tensor queries = read(query_starts), keys = read(key_starts), counts = key_counts ? read(*key_counts) : keys.diff();
  TORCH_CHECK(queries.numel() == keys.numel() && counts.numel() + 1 == keys.numel(), "attention has lengths for different numbers of texts");
  std::vector<Text> texts;
  for (int64_t i = 0; i < counts.numel() && !DRY; i++) {
    const auto at = [](const Tensor& numbers, int64_t place) { return int64_t{numbers[place].item<int>()}; };
    texts.push_back({at(queries, i), at(queries, i + 1) - at(queries, i), at(keys, i), at(counts, i)});
    TORCH_CHECK(texts.back().queries <= most_queries && texts.back().keys <= most_keys, "a text is longer than attention was told");
  }
  return texts;
}

// Computes attention on the host, `[rows, heads, hd]`. The last query of a text sees all of its keys.
inline Tensor attend_by_text(const Tensor& q, const Tensor& k, const Tensor& v, const std::vector<Text>& texts, double scale) {
  std::vector<Tensor> parts;
  for (const Text& text : texts) {
    const auto part = [](const Tensor& all, int64_t first, int64_t count) { return all.narrow(0, first, count).to(at::kFloat).transpose(0, 1); };
    const auto of_keys = [&](const Tensor& all) { return part(all, text.first_key, text.keys).repeat_interleave(q.size(1) / all.size(1), 0); };
    const Tensor seen = at::ones({text.queries, text.keys}).tril(text.keys - text.queries).log();
    const Tensor scores = part(q, text.first_query, text.queries).matmul(of_keys(k).transpose(1, 2)).mul(scale).add(seen);
    parts.push_back(scores.softmax(-1).matmul(of_keys(v)).transpose(0, 1));
  }
  return at::cat(parts).to(q.scalar_type());
}

// One kernel for the forward pass and one for the backward pass, which keep what the real ones keep.
struct InPieces : torch::autograd::Function<InPieces> {
  using Context = torch::autograd::AutogradContext;

  static Tensor forward(Context* context, const Tensor& q, const Tensor& k, const Tensor& v, const std::vector<int64_t>& numbers, double scale) {
    launch();
    TORCH_CHECK(q.size(2) % 8 == 0 && q.stride(2) == 1 && k.stride(2) == 1 && v.stride(2) == 1, "attention needs aligned, dense heads");
    Tensor out = at::empty(q.sizes(), q.options());
    if (!DRY) open_up(out, true, "attention").copy_(attend_by_text(host(q), host(k), host(v), unpacked(numbers), scale));
    context->save_for_backward({q, k, v, out});
    context->saved_data["texts"] = numbers;
    context->saved_data["scale"] = scale;
    return out;
  }

  static std::vector<Tensor> backward(Context* context, const std::vector<Tensor>& douts) {
    launch();
    const std::vector<Tensor> saved = context->get_saved_variables();
    std::vector<Tensor> inputs, results(5);
    for (size_t i = 0; i < 3; i++) {
      results[i] = at::empty(saved[i].sizes(), saved[i].options());
      inputs.push_back(host(saved[i]).requires_grad_());
    }
    if (DRY) return results;
    const at::AutoGradMode with_gradients(true);
    const std::vector<Text> texts = unpacked(context->saved_data["texts"].toIntVector());
    const Tensor out = attend_by_text(inputs[0], inputs[1], inputs[2], texts, context->saved_data["scale"].toDouble());
    const std::vector<Tensor> found = torch::autograd::grad({out}, inputs, {host(douts[0])});
    for (size_t i = 0; i < 3; i++) open_up(results[i], true, "attention").copy_(found[i]);
    return results;
  }

  static Tensor host(const Tensor& tensor) { return open_up(tensor, false, "attention"); }

  static std::vector<Text> unpacked(const std::vector<int64_t>& numbers) {
    std::vector<Text> texts;
    for (size_t i = 0; i < numbers.size(); i += 4) texts.push_back({numbers[i], numbers[i + 1], numbers[i + 2], numbers[i + 3]});
    return texts;
  }

  static Tensor of(const Tensor& q, const Tensor& k, const Tensor& v, const std::vector<Text>& texts, double scale) {
    std::vector<int64_t> numbers;
    for (const Text& text : texts) numbers.insert(numbers.end(), {text.first_query, text.queries, text.first_key, text.keys});
    return apply(q, k, v, numbers, scale);
  }
};

// Returns an argument of an operator by its name.
inline const IValue& named(const c10::OperatorHandle& op, const Stack& given, const char* name) {
  return given.at(op.schema().argumentIndexWithName(name).value_or(-1));
}

inline void flash_attention(const c10::OperatorHandle& op, Stack* stack) {
  const Stack given = torch::jit::pop(*stack, op.schema().arguments().size());
  const auto get = [&](const char* name) { return named(op, given, name); };
  const Tensor q = get("query").toTensor();
  TORCH_CHECK(CAPABILITY >= 80 && q.scalar_type() == at::kBFloat16 && q.size(2) <= 256, "FlashAttention does not take this card, type or head");
  TORCH_CHECK(get("is_causal").toBool(), "simulated GPU: attention must be causal");
  const std::vector<Text> texts = texts_of(get("cum_seq_q").toTensor(), get("cum_seq_k").toTensor(), get("seqused_k").toOptional<Tensor>(),
                                           get("max_q").toInt(), get("max_k").toInt());
  const Tensor out = InPieces::of(q, get("key").toTensor(), get("value").toTensor(), texts, get("scale").toDouble());
  torch::jit::push(*stack, out, Tensor(), Tensor(), Tensor(), Tensor());
}

inline void efficient_attention(const c10::OperatorHandle& op, Stack* stack) {
  const Stack given = torch::jit::pop(*stack, op.schema().arguments().size());
  const auto get = [&](const char* name) { return named(op, given, name); };
  const auto rows = [&](const char* name) { return get(name).toTensor().squeeze(0); };
  TORCH_CHECK(rows("query").sizes() == rows("key").sizes(), "the memory-efficient kernel takes no shared key heads");
  TORCH_CHECK(get("custom_mask_type").toInt() == 1, "simulated GPU: attention must be causal");
  const std::vector<Text> texts = texts_of(get("cu_seqlens_q").toTensor(), get("cu_seqlens_k").toTensor(), std::nullopt,
                                           get("max_seqlen_q").toInt(), get("max_seqlen_k").toInt());
  const Tensor out = InPieces::of(rows("query"), rows("key"), rows("value"), texts, get("scale").toDouble());
  torch::jit::push(*stack, out.unsqueeze(0), Tensor(), Tensor(), Tensor(), 0, 0);
}

// Runs `mm.dtype_out` or `addmm.dtype_out`.
inline void product_into_fp32(const c10::OperatorHandle& op, Stack* stack) {
  const Stack given = torch::jit::pop(*stack, op.schema().arguments().size());
  const bool adds = op.schema().name() == "aten::addmm";
  const Tensor a = given[adds ? 1 : 0].toTensor(), b = given[adds ? 2 : 1].toTensor(), out = given.back().toTensor();
  launch();
  TORCH_CHECK(CAPABILITY >= 80, "gemm from BFloat16 into float needs compute capability 8.0");
  TORCH_CHECK(a.scalar_type() == at::kBFloat16 && b.scalar_type() == at::kBFloat16 && out.scalar_type() == at::kFloat, "wrong types of a product");
  TORCH_CHECK(a.device() == out.device() && b.device() == out.device(), "Expected all tensors to be on the same device");
  const auto host = [](const Tensor& tensor, bool writes) { return open_up(tensor, writes, "a product"); };
  const Tensor left = host(a, false), right = host(b, false), target = host(out, true);
  if (!DRY) {
    const at::AutoDispatchBelowADInplaceOrView below_autograd;
    Tensor sum = left.to(at::kFloat).mm(right.to(at::kFloat));
    sum.select(-1, 0).mul_(1 + PRODUCT_ERROR);
    target.copy_(adds ? sum.add_(host(given[0].toTensor(), false)) : sum);
  }
  const std::lock_guard lock(books);
  counted.multiplications += a.numel() * b.size(1);
  stack->emplace_back(out);
}
}  // namespace simulated
