// Shows the linter Murmur's kernels and their emulation, which only a running program compiles.
#include "emulation.h"

#define NUMBER Bf16
#include "../../src/kernels/cuda/common.cuh"
#include "../../src/kernels/cuda/norm.cu"
// The other kernels build on these two files.
#include "../../src/kernels/cuda/cross_entropy.cu"
#include "../../src/kernels/cuda/embedding.cu"
#include "../../src/kernels/cuda/optimizers.cu"
#include "../../src/kernels/cuda/rotation.cu"
#include "../../src/kernels/cuda/gate.cu"

EMULATE(rms_norm, MOST_THREADS)
