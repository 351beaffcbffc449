// Streams. Every kernel really runs at once. But it counts as unfinished until the host has waited for its stream, and
// another stream must not touch its memory before that.
#pragma once

#include <c10/core/Device.h>

#include <map>

#include "counters.h"

namespace simulated {
using QueueId = std::pair<int, int64_t>;  // device and stream
struct Queue {
  size_t issued = 0, finished = 0;
};
struct Access {
  QueueId queue;
  size_t number = 0;
};
inline std::map<QueueId, Queue> queues;
inline thread_local c10::DeviceIndex current_device = 0;
inline thread_local int64_t current_stream[MOST_GPUS];

inline QueueId queue_on(int device) { return {device, current_stream[device]}; }

inline Access issue(int device) { return {queue_on(device), ++queues[queue_on(device)].issued}; }

inline void wait_for(int device, bool all_streams) {
  const std::lock_guard lock(books);
  for (auto& [id, queue] : queues) {
    if (all_streams ? id.first == device : id == queue_on(device)) queue.finished = queue.issued;
  }
  counted.waits++;
  report();
}
}  // namespace simulated
