// The functions of NVIDIA's driver that Murmur calls. A context is the number of its GPU plus one.
#pragma once

#include <cstdio>
#include <vector>

#include "memory.h"

namespace simulated {
// The driver's codes for results and attributes.
enum Result { SUCCESS = 0, INVALID_VALUE = 1, NO_DEVICE = 100, INVALID_DEVICE = 101, INVALID_CONTEXT = 201, LAUNCH_FAILED = 719 };
enum Attribute { CAPABILITY_MAJOR = 75, CAPABILITY_MINOR = 76 };

inline thread_local std::vector<intptr_t> contexts;

template <class Value>
Result answer(Value* place, Value value) {
  *place = value;
  return SUCCESS;
}

extern "C" {
Result cuInit(unsigned) { return DRIVER > 0 && COUNT > 0 ? SUCCESS : NO_DEVICE; }
Result cuDriverGetVersion(int* version) { return DRIVER > 0 ? answer(version, DRIVER) : NO_DEVICE; }
Result cuDeviceGetCount(int* count) { return answer(count, COUNT); }
Result cuDeviceGet(int* device, int index) { return index < COUNT ? answer(device, index) : INVALID_DEVICE; }
Result cuDeviceTotalMem_v2(size_t* bytes, int) { return answer(bytes, MEMORY); }
Result cuDeviceGetName(char* name, int length, int) { return snprintf(name, length, "Simulated GPU") > 0 ? SUCCESS : INVALID_VALUE; }

Result cuDeviceGetAttribute(int* value, int attribute, int) {
  if (attribute == CAPABILITY_MAJOR) return answer(value, CAPABILITY / 10);
  return attribute == CAPABILITY_MINOR ? answer(value, CAPABILITY % 10) : INVALID_VALUE;
}

Result cuDevicePrimaryCtxRetain(intptr_t* context, int device) { return answer(context, intptr_t{device} + 1); }
Result cuDevicePrimaryCtxRelease_v2(int) { return SUCCESS; }

Result cuCtxPushCurrent_v2(intptr_t context) {
  contexts.push_back(context);
  return SUCCESS;
}

Result cuCtxPopCurrent_v2(intptr_t* context) {
  if (contexts.empty()) return INVALID_CONTEXT;
  if (context != nullptr) *context = contexts.back();
  contexts.pop_back();
  return SUCCESS;
}

Result cuMemGetInfo_v2(size_t* free, size_t* total) {
  if (contexts.empty()) return INVALID_CONTEXT;
  if (is_lost()) return LAUNCH_FAILED;
  *free = free_memory(static_cast<int>(contexts.back() - 1));
  return answer(total, MEMORY);
}
}
}  // namespace simulated
