// The parts that all kernels share: matrices as arguments, packs of eight values, and sums over threads.
//
// NVRTC compiles this file and the kernels as one source, once for each working precision. NUMBER names its type. The
// simulated GPU compiles the same source for the CPU, so kernels use only what its `emulation.h` defines.
//
// Kernels compute in fp32. No kernel uses an atomic sum, so equal arguments give equal bits.

using Index = long long;

// bfloat16: the upper 16 bits of a float.
struct Bf16 {
  unsigned short bits;
};
using Number = NUMBER;

// The emulation checks the bounds of every access.
#ifndef CHECK
#define CHECK(condition)
#endif

// `Matrix` of launch.rs. An argument that is left out has no rows.
template <class T>
struct Matrix {
  T* data;
  Index rows, columns;
  // Elements from one row to the next, and bytes of an element.
  Index stride, bytes;

  __device__ T& at(Index row, Index column) const {
    CHECK(row >= 0 && row < rows && column >= 0 && column < columns);
    return data[row * stride + column];
  }
};

// Arguments that a kernel reads, writes, or both.
template <class T>
struct In : Matrix<T> {};
template <class T>
struct Out : Matrix<T> {};
template <class T>
struct InOut : Matrix<T> {};

constexpr int PACK = 8, WARP = 32, MOST_THREADS = 1024;

#define KERNEL(name, threads) extern "C" __global__ void __launch_bounds__(threads) name
// NOLINTNEXTLINE(bugprone-macro-parentheses): the argument is a name.
#define EACH(i) _Pragma("unroll") for (int i = 0; i < PACK; i++)

// Consecutive values of a row, as they are stored. A thread moves them with one or two instructions.
template <class T>
struct Pack;

template <>
struct alignas(16) Pack<float> {
  float values[PACK];

  __device__ float operator[](int i) const { return values[i]; }
  __device__ float get(int i) const { return values[i]; }
  __device__ void set(int i, float value) { values[i] = value; }
  __device__ static Pack of(const Pack& wide) { return wide; }
};
using Floats = Pack<float>;

// Rounds two values to the nearest bfloat16, ties to even.
__device__ inline unsigned rounded(float low, float high) {
#if defined(__CUDA_ARCH__) && __CUDA_ARCH__ >= 800
  unsigned both;
  asm("cvt.rn.bf16x2.f32 %0, %1, %2;" : "=r"(both) : "f"(high), "f"(low));
  return both;
#else
  const auto one = [](float value) {
    const unsigned bits = __float_as_uint(value);
    // Rounding could turn a NaN into infinity or zero.
    return value != value ? 0x7fc0u : (bits + 0x7fffu + (bits >> 16 & 1u)) >> 16;
  };
  return one(low) | one(high) << 16;
#endif
}

template <>
struct alignas(16) Pack<Bf16> {
  unsigned pairs[PACK / 2];

  __device__ float operator[](int i) const { return __uint_as_float(i % 2 == 0 ? pairs[i / 2] << 16 : pairs[i / 2] & 0xffff0000u); }
  __device__ Bf16 get(int i) const { return {static_cast<unsigned short>(pairs[i / 2] >> i % 2 * 16)}; }
  // The place must still be zero.
  __device__ void set(int i, Bf16 value) { pairs[i / 2] |= static_cast<unsigned>(value.bits) << i % 2 * 16; }
  __device__ static Pack of(const Floats& wide) {
    return {{rounded(wide[0], wide[1]), rounded(wide[2], wide[3]), rounded(wide[4], wide[5]), rounded(wide[6], wide[7])}};
  }
};

template <class T>
__device__ inline bool is_whole(const Matrix<T>& matrix, Index row, Index column, Index count) {
  CHECK(count <= 0 || column + (count < PACK ? count : PACK) <= matrix.columns);
  return count >= PACK && reinterpret_cast<Index>(&matrix.at(row, column)) % 16 == 0;
}

// Reads a pack from `column` on. Only `count` values exist there, and zeros take the place of the others.
template <class T>
__device__ inline Pack<T> load(const Matrix<T>& matrix, Index row, Index column, Index count) {
  if (is_whole(matrix, row, column, count)) return *reinterpret_cast<const Pack<T>*>(&matrix.at(row, column));
  Pack<T> pack = {};
  EACH(i) if (i < count) pack.set(i, matrix.at(row, column + i));
  return pack;
}

// Rounds a pack, and writes at most `count` of its values.
template <class T>
__device__ inline void store(const Matrix<T>& matrix, Index row, Index column, Index count, const Floats& values) {
  const Pack<T> pack = Pack<T>::of(values);
  if (is_whole(matrix, row, column, count)) {
    *reinterpret_cast<Pack<T>*>(&matrix.at(row, column)) = pack;
    return;
  }
  EACH(i) if (i < count) matrix.at(row, column + i) = pack.get(i);
}

// Returns the first column of this thread's pack, if the blocks of the grid's first axis share a row.
__device__ inline Index own_column() { return (static_cast<Index>(blockIdx.x) * blockDim.x + threadIdx.x) * PACK; }

// Loops over the rows that this block takes along the grid's second axis.
#define OWN_ROWS(row, matrix) for (Index row = blockIdx.y; (row) < (matrix).rows; (row) += gridDim.y)

struct Sum {
  __device__ float operator()(float a, float b) const { return a + b; }
};
struct Largest {
  __device__ float operator()(float a, float b) const { return fmaxf(a, b); }
};

// Combines the values of each `lanes` neighbouring threads, a power of two. The whole warp must call it.
template <class Combine>
__device__ inline float over_lanes(float value, int lanes, Combine combine) {
  for (int step = lanes / 2; step > 0; step /= 2) value = combine(value, __shfl_xor_sync(0xffffffffu, value, step));
  return value;
}

// Combines the values of all threads of a block, which must consist of whole warps.
template <class Combine>
__device__ inline float over_block(float value, Combine combine) {
  __shared__ float of_warps[MOST_THREADS / WARP];
  value = over_lanes(value, WARP, combine);
  if (threadIdx.x % WARP == 0) of_warps[threadIdx.x / WARP] = value;
  __syncthreads();  // All warps have written.
  value = of_warps[0];
  for (unsigned warp = 1; warp < blockDim.x / WARP; warp++) value = combine(value, of_warps[warp]);
  __syncthreads();  // All warps have read, so the next call may write.
  return value;
}

// Adds the rows of `parts` to `sum`, `[1, columns]`. Each block of MOST_THREADS threads takes WARP columns.
KERNEL(add_rows, MOST_THREADS)(In<float> parts, InOut<float> sum) {
  __shared__ float of_warps[WARP][WARP];
  const unsigned lane = threadIdx.x % WARP, warp = threadIdx.x / WARP;
  const Index column = static_cast<Index>(blockIdx.x) * WARP + lane;
  float total = 0;
  for (Index row = warp; row < parts.rows && column < parts.columns; row += WARP) total += parts.at(row, column);
  of_warps[warp][lane] = total;
  __syncthreads();
  if (warp > 0 || column >= parts.columns) return;
  for (int other = 1; other < WARP; other++) total += of_warps[other][lane];
  sum.at(0, column) += total;
}
