// Device memory: host memory behind addresses that the host cannot use, with a limit and a cache.
#pragma once

#include <ATen/core/Tensor.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/CachingDeviceAllocator.h>

#include <cstring>
#include <fstream>

#include "streams.h"

namespace simulated {
using at::Tensor;
using c10::Device;
using c10::DeviceIndex;
using c10::DispatchKey;

// The bytes that this process uses on one GPU. As libtorch does, it keeps freed memory reserved for later tensors.
struct Usage {
  size_t held = 0, reserved = 0;
};
inline Usage usage[MOST_GPUS];

// Returns the bytes of each GPU that other programs leave to this one.
inline size_t available() {
  double written = 0;
  const bool is_written = TAKEN_FILE != nullptr && std::ifstream(TAKEN_FILE) >> written;
  return MEMORY - std::min(MEMORY, is_written ? static_cast<size_t>(written) : TAKEN);
}

// Returns the bytes that the driver calls free.
inline size_t free_memory(int device) {
  const std::lock_guard lock(books);
  const size_t left = available();
  return left - std::min(left, usage[device].reserved);
}

struct Block {
  c10::Storage host;
  size_t bytes;
  int device;
  Access last_write, last_use;
};

// All device memory, by its address on the host.
inline std::map<const char*, Block*> blocks;

inline void release(void* context) {
  const std::unique_ptr<Block> block(static_cast<Block*>(context));
  const std::lock_guard lock(books);
  blocks.erase(static_cast<const char*>(block->host.data()));
  usage[block->device].held -= block->bytes;
}

// Turns host memory into device memory.
inline c10::DataPtr adopt(c10::Storage host, int device) {
  const size_t bytes = (host.nbytes() + 511) / 512 * 512;
  const std::lock_guard lock(books);
  auto& [held, reserved] = usage[device];
  const size_t number = counted.allocations++;
  const bool is_refused = number >= REFUSE_FROM && number - REFUSE_FROM < REFUSE_COUNT;
  const bool fits = !is_refused && held + bytes <= available();
  if (!fits) reserved = held;
  TORCH_CHECK_WITH(OutOfMemoryError, fits, "CUDA out of memory. Tried to allocate ", bytes, " bytes; ", held, " of ", MEMORY, " are allocated.");
  held += bytes;
  reserved = std::max(reserved, held);
  counted.peak = std::max(counted.peak, held);
  void* address = other_side(host.mutable_data());
  // libtorch reuses memory that earlier kernels of this stream may still work on.
  const Access reuse = issue(device);
  auto* block = new Block{std::move(host), bytes, device, reuse, reuse};
  blocks[static_cast<const char*>(block->host.data())] = block;
  return {address, block, release, Device(c10::kCUDA, device)};
}

inline c10::Storage host_memory(size_t bytes) {
  return {c10::Storage::use_byte_size_t(), static_cast<int64_t>(bytes), c10::GetDefaultCPUAllocator(), true};
}

struct Allocator final : c10::DeviceAllocator {
  c10::DataPtr allocate(size_t bytes) override {
    c10::Storage host = host_memory(bytes);
    // NaN, until a kernel writes. The rest of a huge tensor stays untouched, so that it costs no memory.
    if (!DRY && bytes > 0) memset(host.mutable_data(), 0xff, std::min(bytes, size_t{1} << 26));
    return adopt(std::move(host), current_device);
  }
  bool initialized() override { return true; }
  void emptyCache(c10::MempoolId_t) override {
    const std::lock_guard lock(books);
    for (Usage& gpu : usage) gpu.reserved = gpu.held;
  }

  // Murmur calls none of these.
  void copy_data(void*, const void*, size_t) const override { unsupported(); }
  void recordStream(const c10::DataPtr&, c10::Stream) override { unsupported(); }
  c10::CachingDeviceAllocator::DeviceStats getDeviceStats(DeviceIndex) override { unsupported(); }
  void resetAccumulatedStats(DeviceIndex) override { unsupported(); }
  void resetPeakStats(DeviceIndex) override { unsupported(); }
  [[noreturn]] static void unsupported() { TORCH_CHECK(false, "simulated GPU: the allocator lacks this function"); }
};
inline Allocator allocator;

// Pinned memory is ordinary memory that a copy recognises by its deleter.
struct PinnedAllocator final : c10::Allocator {
  static void release(void* data) { free(data); }
  c10::DataPtr allocate(size_t bytes) override {
    void* data = malloc(bytes);
    return {data, data, release, c10::kCPU};
  }
  void copy_data(void* to, const void* from, size_t bytes) const override { default_copy_data(to, from, bytes); }
};
inline PinnedAllocator pinned_allocator;

inline bool is_pinned(const Tensor& tensor) { return tensor.storage().data_ptr().get_deleter() == PinnedAllocator::release; }

inline Block& block_of(const Tensor& tensor) { return *static_cast<Block*>(tensor.storage().data_ptr().get_context()); }

inline Tensor shaped_like(const Tensor& model, c10::Storage storage, DispatchKey key) {
  Tensor tensor = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), c10::DispatchKeySet(key), model.dtype());
  tensor.unsafeGetTensorImpl()->set_sizes_and_strides(model.sizes(), model.strides(), model.storage_offset());
  tensor._set_conj(model.is_conj());
  return tensor;
}

// Notes that the current stream reads or writes a block. The caller holds `books`.
inline void note_use(Block& block, bool writes, const std::string& op) {
  const Access now = issue(block.device), before = writes ? block.last_use : block.last_write;
  const bool is_ordered = before.queue == now.queue || before.number <= queues[before.queue].finished;
  TORCH_CHECK(is_ordered, "simulated GPU: ", op, " on stream ", now.queue.second, " races with unfinished work of stream ", before.queue.second);
  block.last_use = now;
  if (writes) block.last_write = now;
}

// Returns a CPU tensor over the same memory, and notes its use.
inline Tensor open_up(const Tensor& tensor, bool writes, const std::string& op) {
  Block& block = block_of(tensor);
  const std::lock_guard lock(books);
  note_use(block, writes, op);
  counted.traffic += tensor.nbytes();
  return shaped_like(tensor, block.host, DispatchKey::CPU);
}

inline Tensor to_device(const Tensor& result, int device) {
  c10::Storage host = result.is_meta() ? host_memory(result.storage().nbytes()) : result.storage();
  const size_t bytes = host.nbytes();
  c10::Storage storage(c10::Storage::use_byte_size_t(), bytes, adopt(std::move(host), device), &allocator, true);
  const std::lock_guard lock(books);
  counted.traffic += bytes;
  return shaped_like(result, std::move(storage), DispatchKey::CUDA);
}
}  // namespace simulated
