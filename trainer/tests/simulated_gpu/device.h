// What libtorch asks of a kind of device: how many there are, and which device and stream a thread uses.
#pragma once

#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>

#include <atomic>

#include "memory.h"

namespace simulated {
using c10::Stream;

// libtorch finds no GPU behind a driver that is too old for it.
inline const int USABLE = DRIVER >= NEEDED_DRIVER ? std::min(COUNT, MOST_GPUS) : 0;

struct Guard final : c10::impl::DeviceGuardImplInterface {
  static int index(Device device) { return device.has_index() ? device.index() : current_device; }
  static Stream stream(int device, int64_t id) { return Stream(Stream::UNSAFE, Device(c10::kCUDA, device), id); }

  c10::DeviceType type() const override { return c10::kCUDA; }
  DeviceIndex deviceCount() const noexcept override { return USABLE; }
  Device getDevice() const override { return {c10::kCUDA, current_device}; }
  void uncheckedSetDevice(Device device) const noexcept override { current_device = index(device); }
  void setDevice(Device device) const override {
    TORCH_CHECK(index(device) < USABLE, "CUDA error: invalid device ordinal");
    uncheckedSetDevice(device);
  }
  Device exchangeDevice(Device device) const override {
    const Device before = getDevice();
    setDevice(device);
    return before;
  }
  Stream getStream(Device device) const override { return stream(index(device), current_stream[index(device)]); }
  Stream getDefaultStream(Device device) const override { return stream(index(device), 0); }
  Stream getStreamFromGlobalPool(Device device, bool) const override {
    static std::atomic<int64_t> handed_out;
    return stream(index(device), 1 + handed_out++ % 32);
  }
  Stream exchangeStream(Stream next) const override {
    return stream(next.device_index(), std::exchange(current_stream[next.device_index()], next.id()));
  }
  // NOLINTNEXTLINE(performance-no-int-to-ptr): the handle of a stream is its number.
  void* getStreamNativeHandle(const Stream of) const override { return reinterpret_cast<void*>(of.id()); }
  // Only autograd uses events, and Murmur runs it on one stream.
  void record(void**, const Stream&, DeviceIndex, c10::EventFlag) const override {}
  void block(void*, const Stream&) const override {}
  bool queryEvent(void*) const override { return true; }
};

struct Hooks final : at::CUDAHooksInterface {
  explicit Hooks(at::CUDAHooksArgs) {}
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return USABLE > 0; }
  bool hasCUDA() const override { return USABLE > 0; }
  long versionCUDART() const override { return RUNTIME; }
  bool hasPrimaryContext(DeviceIndex) const override { return true; }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &pinned_allocator; }
  int getNumGPUs() const override { return USABLE; }
  DeviceIndex deviceCount() const override { return USABLE; }
  DeviceIndex getCurrentDevice() const override { return simulated::current_device; }
  void deviceSynchronize(DeviceIndex device) const override {
    if (!IGNORE_SYNCHRONIZE) wait_for(device < 0 ? simulated::current_device : device, true);
  }
};
}  // namespace simulated
