// The library that takes the place of libtorch's CUDA part, of NVRTC and of the driver. Its parts are headers, because each
// translation unit would spend ten seconds on libtorch's own headers.
#include "cuda_only.h"
#include "device.h"
#include "driver.h"
#include "kernels.h"
#include "operators.h"

namespace at {
C10_REGISTER_CLASS(CUDAHooksRegistry, CUDAHooks, simulated::Hooks)
}
C10_REGISTER_GUARD_IMPL(CUDA, simulated::Guard);
REGISTER_ALLOCATOR(c10::kCUDA, &simulated::allocator)

TORCH_LIBRARY_IMPL(aten, CUDA, library) {
  for (const char* name : {"mm.dtype_out", "addmm.dtype_out"}) {
    library.impl(name, torch::CppFunction::makeFromBoxedFunction<simulated::product_into_fp32>());
  }
  simulated::register_kernels(library);
}

TORCH_LIBRARY_IMPL(aten, AutogradCUDA, library) {
  library.impl("scaled_dot_product_attention", simulated::attention);
  library.impl("_flash_attention_forward", torch::CppFunction::makeFromBoxedFunction<simulated::flash_attention>());
  library.impl("_efficient_attention_forward", torch::CppFunction::makeFromBoxedFunction<simulated::efficient_attention>());
}
