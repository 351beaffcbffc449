// Runs the source of Murmur's CUDA kernels on the CPU. kernels.h compiles this file, that source, and a line EMULATE for each kernel.
//
// Blocks run one after the other, in shuffled order. Each thread of a block is a fiber. A warp runs alone until all its threads
// have reached a barrier or their end, and warps and their threads take turns in shuffled order. So a missing barrier gives
// wrong values, as it may on a card.
#pragma once

#include <setjmp.h>
#include <ucontext.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <cstring>
#include <deque>
#include <functional>
#include <memory>
#include <numeric>
#include <random>
#include <stdexcept>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "launch.h"

// The source defines these later.
template <class T>
struct In;
template <class T>
struct Out;
template <class T>
struct InOut;

struct Axes {
  unsigned x, y;
};
// The driver runs one launch at a time.
static Axes threadIdx, blockIdx, blockDim, gridDim;

namespace {
enum class State { Ready, AtShuffle, AtBarrier, Done };

struct Fiber {
  static constexpr size_t STACK = 1 << 16;
  std::unique_ptr<char[]> stack{new char[STACK]};
  jmp_buf place;
  State state = State::Done;
  float offered = 0, taken = 0;
  int partner = 0;
};

std::deque<Fiber> fibers;
jmp_buf scheduler;
std::function<void()> body;
const char* failure = nullptr;
std::minstd_rand lots;  // NOLINT(bugprone-random-generator-seed): a failure must repeat.

// Returns to the scheduler. Unlike `swapcontext`, these jumps make no system call.
void pause_as(State state) {
  Fiber& own = fibers[threadIdx.x];
  own.state = state;
  if (_setjmp(own.place) == 0) _longjmp(scheduler, 1);
}

void resume(unsigned thread) {
  threadIdx = {thread, 0};
  if (_setjmp(scheduler) == 0) _longjmp(fibers[thread].place, 1);
  if (failure == nullptr) return;
  fibers.clear();
  throw std::runtime_error(std::string("a kernel breaks its bounds: ") + std::exchange(failure, nullptr));
}

void add_fiber() {
  threadIdx = {static_cast<unsigned>(fibers.size()), 0};
  ucontext_t context;
  getcontext(&context);
  context.uc_stack = {fibers.emplace_back().stack.get(), 0, Fiber::STACK};
  void (*const serve)() = [] {
    for (;; body()) pause_as(State::Done);
  };
  makecontext(&context, serve, 0);
  if (_setjmp(scheduler) == 0) setcontext(&context);
}

std::vector<unsigned> shuffled(unsigned count) {
  std::vector<unsigned> order(count);
  std::iota(order.begin(), order.end(), 0);
  std::shuffle(order.begin(), order.end(), lots);
  return order;
}

// Runs the threads from `first` on until they wait at a barrier or have ended.
void run_warp(unsigned first, const std::vector<unsigned>& lanes) {
  for (;;) {
    unsigned shuffling = 0;
    for (const unsigned lane : lanes) {
      if (fibers[first + lane].state == State::Ready) resume(first + lane);
      shuffling += fibers[first + lane].state == State::AtShuffle;
    }
    if (shuffling == 0) return;
    if (shuffling < 32) fibers.clear(), throw std::runtime_error("only a part of a warp takes part in a shuffle");
    for (const unsigned lane : lanes) {
      Fiber& own = fibers[first + lane];
      own.taken = fibers[first + (lane ^ own.partner)].offered;
      own.state = State::Ready;
    }
  }
}

void run_block() {
  for (unsigned waiting = blockDim.x; waiting > 0;) {
    if (waiting < blockDim.x) fibers.clear(), throw std::runtime_error("only a part of a block reaches a barrier");
    for (unsigned thread = 0; thread < blockDim.x; thread++) fibers[thread].state = State::Ready;
    const std::vector<unsigned> lanes = shuffled(32);
    for (const unsigned warp : shuffled(blockDim.x / 32)) run_warp(32 * warp, lanes);
    waiting = std::count_if(fibers.begin(), fibers.begin() + blockDim.x, [](const Fiber& one) { return one.state == State::AtBarrier; });
  }
}

template <template <class> class Kind, class T>
void open(Kind<T>& matrix, const simulated::Launch& launch) {
  if (matrix.rows == 0) return;
  if (matrix.bytes != sizeof(T)) throw std::runtime_error("a matrix has another type than the kernel declares");
  const size_t extent = ((matrix.rows - 1) * matrix.stride + matrix.columns) * sizeof(T);
  const size_t times = std::is_same_v<Kind<T>, InOut<T>> ? 2 : 1;
  matrix.data = static_cast<T*>(launch.open(matrix.data, extent, times * matrix.rows * matrix.columns * sizeof(T), !std::is_same_v<Kind<T>, In<T>>));
}

// Any other argument is passed as it is.
void open(auto&, const simulated::Launch&) {}

template <class... Arguments>
void emulate(void (*kernel)(Arguments...), unsigned most_threads, const simulated::Launch& launch) {
  const bool is_valid = launch.across > 0 && launch.down > 0 && launch.down < 65536 && launch.threads > 0 && launch.threads % 32 == 0;
  if (!is_valid || launch.threads > most_threads) throw std::runtime_error("the grid is invalid");
  if (launch.len != (sizeof(Arguments) + ...)) throw std::runtime_error("the arguments have another length than the kernel declares");
  std::tuple<Arguments...> arguments;
  size_t at = 0;
  const auto read = [&](auto& one) {
    if (at % alignof(decltype(one)) != 0) throw std::runtime_error("an argument needs padding");
    memcpy(&one, launch.arguments + std::exchange(at, at + sizeof one), sizeof one);
    open(one, launch);
  };
  std::apply([&](auto&... all) { (read(all), ...); }, arguments);
  if (launch.is_dry) return;
  body = [&] { std::apply(kernel, arguments); };
  gridDim = {launch.across, launch.down};
  blockDim = {launch.threads, 1};
  while (fibers.size() < launch.threads) add_fiber();
  for (const unsigned block : shuffled(launch.across * launch.down)) {
    blockIdx = {block % launch.across, block / launch.across};
    run_block();
  }
}
}  // namespace

// The part of CUDA C++ that the kernels use.
// NOLINTBEGIN(bugprone-reserved-identifier)
#define __global__
#define __device__
#define __launch_bounds__(threads)
#define __shared__ static

inline void __syncthreads() { pause_as(State::AtBarrier); }

inline float __shfl_xor_sync(unsigned, float value, int partner) {
  Fiber& own = fibers[threadIdx.x];
  own.offered = value;
  own.partner = partner;
  pause_as(State::AtShuffle);
  return own.taken;
}

inline unsigned __float_as_uint(float value) { return std::bit_cast<unsigned>(value); }
inline float __uint_as_float(unsigned bits) { return std::bit_cast<float>(bits); }
inline float __fdividef(float a, float b) { return a / b; }
inline float rsqrtf(float value) { return 1 / sqrtf(value); }
#define __expf expf
// NOLINTEND(bugprone-reserved-identifier)

#define CHECK(condition) \
  if (!(condition)) failure = #condition, pause_as(State::Done)

#define EMULATE(name, threads) \
  extern "C" void emulated_##name(const simulated::Launch& launch) { emulate(name, threads, launch); }
