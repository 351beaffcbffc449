// The launch of one of Murmur's own kernels, as the simulated driver passes it to the emulation.
#pragma once

#include <cstddef>

namespace simulated {
struct Launch {
  unsigned across, down, threads;
  // The kernel's arguments, laid out as in a struct.
  const char* arguments;
  size_t len;
  // Whether only the arguments are checked and counted.
  bool is_dry;
  // Checks that `extent` bytes of a matrix lie within a tensor, counts the bytes that the kernel moves, and returns their
  // address on the host. It throws if another stream may still use them.
  void* (*open)(void* data, size_t extent, size_t moved, bool writes);
};

// Runs a kernel, and throws a `std::exception` for any mistake.
using Emulated = void (*)(const Launch&);
}  // namespace simulated
