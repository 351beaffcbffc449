// Functions of libtorch that the backends need, and that its Rust library, tch, does not offer. libtorch.rs describes them.
// Each returns null, or the message of an error, which the caller frees.
#include <ATen/ops/_efficient_attention_forward.h>
#include <ATen/ops/_flash_attention_forward.h>
#include <ATen/ops/_fused_adamw.h>
#include <ATen/ops/full.h>
#include <c10/core/AutogradState.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <c10/util/ScopeExit.h>
#include <torch/csrc/autograd/autograd.h>

#include <cstring>

namespace {
using at::Tensor;

template <class Work>
char* caught(Work work) noexcept {
  try {
    work();
    return nullptr;
  } catch (const c10::Error& error) {
    return strdup(error.what_without_backtrace());
  } catch (const std::exception& error) {
    return strdup(error.what());
  }
}
}  // namespace

extern "C" char* murmur_current_stream(int gpu, void** stream) noexcept {
  return caught([&] { *stream = c10::impl::VirtualGuardImpl(c10::kCUDA).getStream(c10::Device(c10::kCUDA, gpu)).native_handle(); });
}

extern "C" char* murmur_gradients(const Tensor* out, const Tensor* dout, const Tensor* const* inputs, size_t count, Tensor** made) noexcept {
  return caught([&] {
    std::vector<Tensor> given(count);
    for (size_t i = 0; i < count; i++) given[i] = *inputs[i];
    // The graph has a few nodes, for which autograd's own thread would only add two switches.
    c10::AutogradState& state = c10::AutogradState::get_tls_state();
    const auto restore = c10::make_scope_exit([&state, was = state.get_multithreading_enabled()] { state.set_multithreading_enabled(was); });
    state.set_multithreading_enabled(false);
    const std::vector<Tensor> found = torch::autograd::grad({*out}, given, {*dout});
    for (size_t i = 0; i < count; i++) made[i] = new Tensor(found[i]);
  });
}

extern "C" char* murmur_attend_in_pieces(const Tensor* q, const Tensor* k, const Tensor* v, const Tensor* query_starts, const Tensor* key_starts,
                                         const Tensor* key_counts, int64_t most_queries, int64_t most_keys, double scale, Tensor** made) noexcept {
  return caught([&] {
    if (q->scalar_type() == at::kBFloat16) {
      const auto counts = key_counts != nullptr ? std::optional(*key_counts) : std::nullopt;
      *made = new Tensor(std::get<0>(at::_flash_attention_forward(*q, *k, *v, *query_starts, *key_starts, most_queries, most_keys, 0.0, true,
                                                                  false, scale, std::nullopt, std::nullopt, counts)));
      return;
    }
    TORCH_CHECK(key_counts == nullptr, "attention in fp32 takes no cache");
    constexpr int64_t CAUSAL = 1;
    const auto results = at::_efficient_attention_forward(q->unsqueeze(0), k->unsqueeze(0), v->unsqueeze(0), std::nullopt, *query_starts,
                                                          *key_starts, most_queries, most_keys, 0.0, CAUSAL, true, scale);
    *made = new Tensor(std::get<0>(results).squeeze(0));
  });
}

extern "C" char* murmur_fused_adamw(const Tensor* params, const Tensor* gradient, const Tensor* mean, const Tensor* square, int steps,
                                    double scale, double lr, double beta1, double beta2, double decay, double eps) noexcept {
  return caught([&] {
    const Tensor step = at::full({}, steps, params->options()), divisor = at::full({}, 1 / scale, params->options());
    at::_fused_adamw_({*params}, {*gradient}, {*mean}, {*square}, {}, {step}, lr, beta1, beta2, decay, eps, false, false, divisor, {});
  });
}
