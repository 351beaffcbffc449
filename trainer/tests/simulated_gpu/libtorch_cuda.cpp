// The library that takes the place of libtorch's CUDA part and of the driver. Its parts are headers, because each
// translation unit would spend ten seconds on libtorch's own headers.
#include "device.h"
#include "driver.h"
#include "operators.h"

namespace at {
C10_REGISTER_CLASS(CUDAHooksRegistry, CUDAHooks, simulated::Hooks)
}
C10_REGISTER_GUARD_IMPL(CUDA, simulated::Guard);
REGISTER_ALLOCATOR(c10::kCUDA, &simulated::allocator)
TORCH_LIBRARY_IMPL(aten, CUDA, library) { simulated::register_kernels(library); }
TORCH_LIBRARY_IMPL(aten, AutogradCUDA, library) { library.impl("scaled_dot_product_attention", simulated::attention); }
