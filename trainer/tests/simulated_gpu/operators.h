// libtorch's operators on the simulated GPU, with the checks that find a program's mistakes.
#pragma once

#include <ATen/EmptyTensor.h>
#include <ATen/ops/_scaled_dot_product_attention_math.h>
#include <ATen/ops/_scaled_dot_product_flash_attention_for_cpu.h>
#include <sys/file.h>
#include <torch/library.h>

#include <random>

#include "shapes.h"

namespace simulated {
// The file is opened when this library loads, because a sandbox cannot open it later.
inline const int exclusive_lock = EXCLUSIVE_FILE != nullptr ? open(EXCLUSIVE_FILE, O_RDONLY | O_CREAT | O_CLOEXEC, 0644) : -1;

// Counts a kernel. Fails on a card that is taken, too old or lost.
inline void launch() {
  static const bool has_context = EXCLUSIVE_FILE == nullptr || flock(exclusive_lock, LOCK_EX | LOCK_NB) == 0;
  TORCH_CHECK(has_context, "CUDA error: CUDA-capable device(s) is/are busy or unavailable");
  const std::lock_guard lock(books);
  TORCH_CHECK(CAPABILITY >= 75, "CUDA error: no kernel image is available for execution on the device");
  TORCH_CHECK(counted.kernels < LOST_AFTER, "CUDA error: unspecified launch failure");
  counted.kernels++;
}

inline const Tensor& resize(const Tensor& tensor, c10::IntArrayRef sizes, std::optional<at::MemoryFormat>) {
  if (tensor.sizes() == sizes) return tensor;
  TORCH_CHECK(tensor.numel() == 0, "simulated GPU: only empty tensors can grow");
  tensor.unsafeGetTensorImpl()->set_storage_keep_dtype(at::empty(sizes, tensor.options()).storage());
  tensor.unsafeGetTensorImpl()->set_sizes_contiguous(sizes);
  return tensor;
}

// Adds the arguments and the results of an operator to `counted.passes`. A tensor that changes in place is among both.
inline void count_pass(const c10::FunctionSchema& schema, const Stack& given, c10::ArrayRef<IValue> results) {
  const std::string& name = schema.name();
  if (is_among(name, {"mm", "bmm", "addmm", "baddbmm"}) || name.find("attention") != std::string::npos) return;
  // These operators read little or nothing of their first argument, and a scatter also writes little.
  const bool scatters = is_among(name, {"scatter_", "scatter_add_"});
  const bool skips_first = scatters || is_among(name, {"gather", "index_select", "fill_", "zero_"});
  const std::lock_guard lock(books);
  const auto count = [](const Tensor& tensor) { return counted.passes += tensor.nbytes(), tensor; };
  for (size_t i = skips_first ? 1 : 0; i < given.size(); i++) {
    if (!schema.arguments()[i].is_out()) map_tensors(given[i], count);
  }
  for (size_t i = 0; i < results.size() && !scatters; i++) map_tensors(results[i], count);
  // CUDA's norms copy an input with gaps first.
  for (const IValue& value : given) {
    const bool is_copied = name.starts_with("aten::_fused_rms_norm") && value.isTensor() && value.toTensor().defined();
    if (is_copied && !value.toTensor().is_contiguous()) counted.passes += 2 * value.toTensor().nbytes();
  }
}

// Runs any operator: checks that its tensors are on one device, and lets the CPU's kernel work on their memory.
inline void run_operator(const c10::OperatorHandle& op, Stack* stack) {
  const c10::FunctionSchema& schema = op.schema();
  const std::string& name = schema.name();
  const auto writes = [&](size_t i) { return schema.arguments()[i].alias_info() && schema.arguments()[i].alias_info()->isWrite(); };
  const Stack given = torch::jit::pop(*stack, schema.arguments().size());
  launch();
  if (is_among(name, {"mm", "addmm"})) {
    const size_t left = name == "aten::addmm" ? 1 : 0;
    const std::lock_guard lock(books);
    counted.multiplications += given[left].toTensor().numel() * given[left + 1].toTensor().size(1);
  }

  // As on CUDA, a single number may stay on the CPU if the operator works element by element.
  const bool takes_numbers = op.hasTag(at::Tag::pointwise) || is_among(name, {"fill_", "masked_fill_"});
  std::optional<Device> device;
  std::vector<std::pair<Tensor, Tensor>> written;  // on the device, and on the host
  Stack work, results;
  for (size_t i = 0; i < given.size(); i++) {
    work.push_back(map_tensors(given[i], [&](const Tensor& tensor) {
      const bool is_number = tensor.is_cpu() && tensor.dim() == 0 && !writes(i);
      if (is_number && (takes_numbers || tensor.unsafeGetTensorImpl()->is_wrapped_number())) return tensor;
      device = device.value_or(tensor.device());
      TORCH_CHECK(tensor.device() == *device, "Expected all tensors to be on the same device, but ", name, " got ", *device, " and ", tensor.device());
      if (!tensor.is_cuda()) return tensor;
      const Tensor host = writes(i) && tensor.numel() == 0 ? at::empty({0}, tensor.dtype()) : open_up(tensor, writes(i), name);
      if (writes(i)) written.emplace_back(tensor, host);
      return host;
    }));
    if (writes(i)) results.push_back(given[i]);
  }
  const DeviceIndex gpu = device.has_value() ? device->index() : current_device;
  {
    const at::AutoDispatchBelowADInplaceOrView below_autograd;
    const bool has_its_shape = !written.empty() && written[0].first.numel() > 0;
    if (DRY && written.empty()) {
      compute_shapes(op, work);
    } else if (!DRY || !has_its_shape) {
      compute(op, work);
    }
  }
  for (const auto& [tensor, host] : written) {
    if (tensor.sizes() != host.sizes()) open_up(simulated::resize(tensor, host.sizes(), {}), true, name).copy_(host);
  }
  for (size_t i = 0; i < schema.returns().size(); i++) {
    if (schema.returns()[i].alias_info() != nullptr) {
      stack->push_back(results.at(i));
    } else {
      stack->push_back(map_tensors(work[i], [&](const Tensor& result) { return to_device(result, gpu); }));
    }
  }
  count_pass(schema, given, torch::jit::last(*stack, schema.returns().size()));
  if (is_among(name, {"_local_scalar_dense", "equal", "nonzero", "masked_select"})) wait_for(gpu, false);
}

// Runs an operator that only makes a view. The CPU's kernel does not touch the memory.
inline void run_view(const c10::OperatorHandle& op, Stack* stack) { op.callBoxedForDispatchKey(DispatchKey::CPU, *stack); }

inline Tensor& copy(Tensor& to, const Tensor& from, bool non_blocking) {
  const bool crosses = to.is_cuda() != from.is_cuda();
  if (!crosses || is_lost()) launch();
  const auto host = [](const Tensor& tensor, bool writes) { return tensor.is_cuda() ? open_up(tensor, writes, "a copy") : tensor; };
  const Tensor source = host(from, false), target = host(to, true);
  const at::AutoDispatchBelowADInplaceOrView below_autograd;
  if (!DRY) target.copy_(source);
  if (DRY && to.is_cpu()) target.zero_();
  if (crosses) {
    std::unique_lock lock(books);
    (to.is_cuda() ? counted.uploaded : counted.downloaded) += to.nbytes();
    lock.unlock();
    if (!non_blocking || !is_pinned(to.is_cuda() ? from : to)) wait_for((to.is_cuda() ? to : from).get_device(), false);
  } else {
    const std::lock_guard lock(books);
    counted.passes += from.nbytes() + to.nbytes();
  }
  return to;
}

inline Tensor empty_strided(c10::IntArrayRef sizes, c10::IntArrayRef strides, std::optional<at::ScalarType> kind, std::optional<at::Layout>,
                            std::optional<Device> device, std::optional<bool>) {
  const c10::OptionalDeviceGuard guard(device);
  return at::detail::empty_strided_generic(sizes, strides, &allocator, c10::DispatchKeySet(DispatchKey::CUDA), c10::dtype_or_default(kind));
}

inline Tensor empty(c10::IntArrayRef sizes, std::optional<at::ScalarType> kind, std::optional<at::Layout>, std::optional<Device> device,
                    std::optional<bool>, std::optional<at::MemoryFormat> format) {
  const c10::OptionalDeviceGuard guard(device);
  return at::detail::empty_generic(sizes, &allocator, c10::DispatchKeySet(DispatchKey::CUDA), c10::dtype_or_default(kind), format);
}

// Chooses as libtorch does on CUDA between a fused kernel and plain products, which keep all scores for the backward pass.
inline Tensor attention(const Tensor& q, const Tensor& k, const Tensor& v, const std::optional<Tensor>& given, double dropout, bool causal,
                        std::optional<double> scale, bool grouped) {
  if (given) {
    const std::lock_guard lock(books);
    counted.masks++;
  }
  // The kernels add the mask to the scores.
  std::optional<Tensor> mask = given;
  if (mask && mask->scalar_type() == at::kBool) mask = mask->to(q.scalar_type()).log();
  const bool is_half = q.scalar_type() == at::kBFloat16;
  // Flash attention takes shared key heads, but neither a mask nor fp32. The memory-efficient kernel is the other way round.
  const bool is_flash = is_half && !mask && q.size(-1) <= 256;
  const bool is_efficient = q.size(1) == k.size(1) && q.size(-1) % (is_half ? 8 : 4) == 0;
  const bool is_fused = (is_flash || is_efficient) && (!is_half || CAPABILITY >= 80);
  const at::Context& context = at::globalContext();
  if (is_fused && ATOMIC_SUMS && (!context.deterministicAlgorithms() || context.deterministicAlgorithmsWarnOnly())) {
    scale = scale.value_or(1 / std::sqrt(static_cast<double>(q.size(-1)))) * (1 + 1e-6 * (std::random_device()() % 8));
  }
  if (is_fused) return std::get<0>(at::_scaled_dot_product_flash_attention_for_cpu(q, k, v, dropout, causal, mask, scale));
  return std::get<0>(at::_scaled_dot_product_attention_math(q, k, v, mask, dropout, causal, {}, scale, grouped));
}

inline void register_kernels(torch::Library& library) {
  library.impl("empty.memory_format", empty);
  library.impl("empty_strided", empty_strided);
  library.impl("resize_", resize);
  library.impl("copy_", copy);
  library.impl("scaled_dot_product_attention", attention);
  c10::Dispatcher& dispatcher = c10::Dispatcher::singleton();
  for (const c10::OperatorName& name : dispatcher.getAllOpNames()) {
    const auto op = dispatcher.findSchema(name);
    if (!op || name.getNamespace() != "aten" || op->hasKernelForDispatchKey(DispatchKey::CUDA)) continue;
    // On CUDA, these operators lead to kernels that the CPU lacks.
    const bool is_replaced = is_among(name.name, {"_fused_rms_norm", "_fused_rms_norm_backward", "convolution", "convolution_backward"});
    if (!op->hasKernelForDispatchKey(DispatchKey::CPU) && !is_replaced) continue;
    const auto& returns = op->schema().returns();
    const bool is_view = !returns.empty() && returns[0].alias_info() && !returns[0].alias_info()->isWrite();
    library.impl(c10::toString(name).c_str(), is_view ? torch::CppFunction::makeFromBoxedFunction<run_view>()
                                                      : torch::CppFunction::makeFromBoxedFunction<run_operator>());
  }
}
}  // namespace simulated
