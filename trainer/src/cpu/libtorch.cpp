// Functions of libtorch that its Rust library, tch, does not offer: oneDNN's matrix product inside libtorch, the
// switches for TF32 and deterministic kernels, loading libtorch's CUDA part, streams, and allocators.
#include <ATen/Context.h>
#include <ATen/ops/from_blob.h>
#include <ATen/ops/ones.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/CachingDeviceAllocator.h>
#include <c10/core/impl/VirtualGuardImpl.h>
#include <c10/core/impl/alloc_cpu.h>
#include <dlfcn.h>
#include <sys/mman.h>

#include <atomic>

// libtorch multiplies bf16 through oneDNN but fp32 through MKL, which does not use the widest vectors of processors
// other than Intel's. This internal function, which libtorch's bf16 operators call, also takes fp32 and writes into a
// given tensor. The symbol is weak: a libtorch without it still links, and callers then use libtorch's operators.
namespace at::native {
__attribute__((weak)) void mkldnn_matmul(const Tensor& a, const Tensor& b, const Tensor& out, float beta, float alpha);
}

// Returns whether libtorch multiplies through oneDNN on this processor. Without AVX-512 (or AVX-NE-CONVERT) libtorch's
// product throws an exception, in fp32 too. An exception costs more than a small product, so one trial decides for the
// whole process.
extern "C" bool murmur_has_onednn() noexcept {
  static const bool works = [] {
    if (at::native::mkldnn_matmul == nullptr) return false;
    try {
      const auto ones = at::ones({16, 16});
      const auto out = at::ones({16, 16});
      at::native::mkldnn_matmul(ones, ones, out, 0.0f, 1.0f);
      return true;
    } catch (...) {
      return false;
    }
  }();
  return works;
}

// Computes out = beta * out + a b. Returns false if oneDNN refused; it checks before it writes.
extern "C" bool murmur_onednn_matmul(const at::Tensor* a, const at::Tensor* b, const at::Tensor* out, float beta) noexcept {
  try {
    at::native::mkldnn_matmul(*a, *b, *out, beta, 1.0f);
    return true;
  } catch (...) {
    return false;
  }
}

// Allows or forbids fp32 products and convolutions on CUDA devices to round their factors to TF32, in the whole process.
extern "C" void murmur_allow_tf32(bool allowed) noexcept {
  try {
    at::globalContext().setAllowTF32CuBLAS(allowed);
    at::globalContext().setAllowTF32CuDNN(allowed);
  } catch (...) {
    // The setting stays as it was. libtorch starts with TF32 for convolutions only.
  }
}

// Lets libtorch choose only kernels that repeat their bits, in the whole process. In the mode that only warns, attention
// would keep its atomic sums. No pass reads memory before writing it, so new tensors need no filling.
extern "C" void murmur_require_determinism() noexcept {
  at::globalContext().setDeterministicFillUninitializedMemory(false);
  at::globalContext().setDeterministicAlgorithms(true, false);
}

extern "C" bool murmur_is_deterministic() noexcept { return at::globalContext().deterministicAlgorithms(); }

// Lets bf16 products on CUDA devices round their sums only once, in the whole process. By default, cuBLAS may split a
// sum and round each part to bf16.
extern "C" void murmur_round_bf16_sums_once() noexcept {
  try {
    at::globalContext().setAllowBF16ReductionCuBLAS(false);
  } catch (...) {
    // libtorch refuses only settings that forbid the split itself.
  }
}

// Returns the memory of freed tensors, which libtorch keeps for later ones, to the driver.
extern "C" void murmur_release_gpu_cache() noexcept {
  try {
    c10::DeviceAllocator* allocator = c10::getDeviceAllocator(c10::kCUDA);
    if (allocator->initialized()) allocator->emptyCache();
  } catch (...) {
    // The GPU has failed. The next operator reports that.
  }
}

// Loads libtorch's CUDA part from where its other parts are. Returns null, or the reason why it failed. The symbols of
// the CUDA part stay local, so that it uses the NCCL that comes with libtorch and not another one in this process.
extern "C" const char* murmur_load_cuda() noexcept {
  return dlopen("libtorch_cuda.so", RTLD_NOW | RTLD_LOCAL) != nullptr ? nullptr : dlerror();
}

// Returns the version of CUDA for which the loaded CUDA part was built, such as 13000, or 0 without that part.
extern "C" long murmur_cuda_version() noexcept {
  try {
    return at::Context::versionCUDART();
  } catch (...) {
    return 0;
  }
}

// Returns a new tensor of zero bytes whose memory comes straight from the system, or null if there is too little.
extern "C" at::Tensor* murmur_arena_bytes(size_t bytes) noexcept {
  void* memory = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (memory == MAP_FAILED) return nullptr;
#ifdef MADV_HUGEPAGE
  madvise(memory, bytes, MADV_HUGEPAGE);
#endif
  const auto unmap = [bytes](void* memory) { munmap(memory, bytes); };
  return new at::Tensor(at::from_blob(memory, {int64_t(bytes)}, unmap, at::kByte));
}

// Gives this thread a stream of its own on a GPU, so that its copies run beside the computations of other threads.
extern "C" void murmur_use_side_stream(int gpu) noexcept {
  try {
    const c10::impl::VirtualGuardImpl cuda(c10::kCUDA);
    cuda.exchangeStream(cuda.getStreamFromGlobalPool(c10::Device(c10::kCUDA, gpu)));
  } catch (...) {
    // The thread keeps the default stream, which is slower and gives the same results.
  }
}

namespace {
std::atomic<size_t> counted_now, counted_peak, counted_limit;

// An allocator for CPU tensors that counts their bytes and refuses more than a limit, as a GPU would.
struct CountingAllocator final : c10::Allocator {
  // The length of an allocation lies in a header before its data. libtorch aligns data to 64 bytes.
  static constexpr size_t HEADER = 64;

  c10::DataPtr allocate(size_t bytes) override {
    TORCH_CHECK(counted_now + bytes <= counted_limit, "out of memory: the device has ", counted_limit.load(), " bytes");
    char* data = reinterpret_cast<char*>(new (c10::alloc_cpu(HEADER + bytes)) size_t(bytes)) + HEADER;
    const size_t now = counted_now += bytes;
    for (size_t peak = counted_peak; now > peak && !counted_peak.compare_exchange_weak(peak, now);) {
    }
    return {data, data, release, c10::kCPU};
  }

  static void release(void* data) {
    if (data == nullptr) return;
    void* header = static_cast<char*>(data) - HEADER;
    counted_now -= *static_cast<size_t*>(header);
    c10::free_cpu(header);
  }

  c10::DeleterFnPtr raw_deleter() const override { return release; }
  void copy_data(void* to, const void* from, size_t bytes) const override { default_copy_data(to, from, bytes); }
};
}  // namespace

// Counts all later CPU tensors of this process.
extern "C" void murmur_count_tensors() noexcept {
  counted_limit = SIZE_MAX;
  c10::SetCPUAllocator(new CountingAllocator, 1);
}

// Sets the limit for counted tensors, and returns their peak since the last call.
extern "C" size_t murmur_limit_tensors(size_t limit) noexcept {
  counted_limit = limit;
  return counted_peak.exchange(counted_now);
}
