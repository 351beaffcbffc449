// The settings of the simulated GPU. Each is an environment variable, such as SIMULATED_GPU_COUNT.
#pragma once

#include <cstdint>
#include <cstdlib>
#include <string>

namespace simulated {
inline const char* text_setting(const std::string& name) { return std::getenv(("SIMULATED_GPU_" + name).c_str()); }

inline double setting(const std::string& name, double otherwise) {
  const char* text = text_setting(name);
  return text != nullptr ? std::stod(text) : otherwise;
}

constexpr double NEVER = 1e18;
constexpr int MOST_GPUS = 8;

// The version of CUDA for which libtorch is built.
inline const int RUNTIME = static_cast<int>(setting("RUNTIME", 13000));
// Every driver of the same major version runs it.
inline const int NEEDED_DRIVER = RUNTIME / 1000 * 1000;
// Number of GPUs, at most MOST_GPUS.
inline const int COUNT = static_cast<int>(setting("COUNT", 1));
// The driver's version of CUDA. Below NEEDED_DRIVER, libtorch finds no GPU. With 0, no driver answers.
inline const int DRIVER = static_cast<int>(setting("DRIVER", NEEDED_DRIVER));
// Compute capability. Below 80, there is no TF32 and no fused attention in bf16. Below 75, no kernel runs.
inline const int CAPABILITY = static_cast<int>(setting("CAPABILITY", 89));
// Bytes of each GPU.
inline const auto MEMORY = static_cast<size_t>(setting("MEMORY", 24e9));
// Bytes that the CUDA context and other programs hold.
inline const auto TAKEN = static_cast<size_t>(setting("TAKEN", 0));
// File with a number that replaces TAKEN, and may change at any time.
inline const char* const TAKEN_FILE = text_setting("TAKEN_FILE");
// File that puts the cards into exclusive-process mode: of all processes that name it, only the first to compute may do so.
inline const char* const EXCLUSIVE_FILE = text_setting("EXCLUSIVE_FILE");
// REFUSE_COUNT allocations fail as out of memory, from this one on. The first has the number 0.
inline const auto REFUSE_FROM = static_cast<size_t>(setting("REFUSE_FROM", NEVER));
inline const auto REFUSE_COUNT = static_cast<size_t>(setting("REFUSE_COUNT", 1));
// After so many kernels, all further ones fail.
inline const auto LOST_AFTER = static_cast<size_t>(setting("LOST_AFTER", NEVER));
// Relative error in the first column of each matrix product.
inline const double PRODUCT_ERROR = setting("PRODUCT_ERROR", 0);
// A mistake in Murmur's own kernels: the first place of their source that has this text gets EDIT_TO instead.
inline const char* const EDIT_FROM = text_setting("EDIT_FROM");
inline const char* const EDIT_TO = text_setting("EDIT_TO");
// With 1, NCCL's sums never end. With 2, they leave each rank's values as they are. NCCL_P2P_DISABLE cures both.
inline const int BROKEN_P2P = std::getenv("NCCL_P2P_DISABLE") != nullptr ? 0 : static_cast<int>(setting("BROKEN_P2P", 0));
// With 1, only shapes are computed. Large models take seconds, device memory costs nothing, and all values are wrong.
inline const bool DRY = setting("DRY", 0) != 0;
// With 1, bf16 products add two rounded halves, unless the program has forbidden that.
inline const bool SPLIT_BF16 = setting("SPLIT_BF16", 0) != 0;
// With 1, fused attention differs a little from call to call, unless the program has asked for deterministic kernels.
inline const bool ATOMIC_SUMS = setting("ATOMIC_SUMS", 0) != 0;
// With 1, waiting for a whole device has no effect, which causes races.
inline const bool IGNORE_SYNCHRONIZE = setting("IGNORE_SYNCHRONIZE", 0) != 0;

// A device address is the host's with this bit set. No processor can read there, so host code that tries crashes.
constexpr uintptr_t HIDDEN = uintptr_t{1} << 62;

// Turns a host address into a device address, or back.
inline void* other_side(void* address) { return reinterpret_cast<void*>(reinterpret_cast<uintptr_t>(address) ^ HIDDEN); }
}  // namespace simulated
