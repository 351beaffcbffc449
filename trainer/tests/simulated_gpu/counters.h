// Counts what the program asks of the simulated GPU, and reports the counts.
#pragma once

#include <fcntl.h>
#include <unistd.h>

#include <mutex>
#include <string>

#include "settings.h"

namespace simulated {
// Guards the counters, and all records of streams and memory.
inline std::mutex books;

struct Counters {
  size_t allocations = 0, kernels = 0, waits = 0;
  // The calls of attention that have a mask.
  size_t masks = 0;
  // The multiplications in products of two matrices, without those of attention.
  size_t multiplications = 0;
  // In bytes. `peak` is the most that tensors held on one GPU, and `traffic` is what kernels read and wrote.
  size_t peak = 0, traffic = 0, uploaded = 0, downloaded = 0;
  // The bytes that kernels move outside products and attention, where they and not the operations set the time.
  size_t passes = 0;
};
inline Counters counted;

inline bool is_lost() {
  const std::lock_guard lock(books);
  return counted.kernels >= LOST_AFTER;
}

// Writes the counters to the report's file. Murmur ends with `_exit`, so there is no last moment for that: each wait
// calls this. The caller holds `books`.
inline void report() {
  static const char* const path = text_setting("REPORT");
  static const int file = path != nullptr ? open(path, O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0644) : -1;
  if (file < 0) return;
  const auto field = [](const std::string& name, size_t value) { return '"' + name + "\":" + std::to_string(value); };
  const std::string line = "{" + field("allocations", counted.allocations) + "," + field("kernels", counted.kernels) + "," +
                           field("waits", counted.waits) + "," + field("peak", counted.peak) + "," +
                           field("traffic", counted.traffic) + "," + field("uploaded", counted.uploaded) + "," +
                           field("downloaded", counted.downloaded) + "," + field("multiplications", counted.multiplications) + "," +
                           field("passes", counted.passes) + "," + field("masks", counted.masks) + "}\n";
  // Counters only grow, so each line covers the one before.
  if (pwrite(file, line.data(), line.size(), 0) < 0) perror(path);
}
}  // namespace simulated
