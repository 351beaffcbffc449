// Gives a peer the speed and the clock of a volunteer's computer, without using the CPU. `computer.py` preloads this library.
//
// Each training step takes STEP_MS milliseconds more. The peer logs a line after each step, and the same thread then sleeps
// at its next look at the clock, when it holds no lock. The other threads go on, so heartbeats stay on time.
//
// The monotonic clock stands still while a laptop sleeps. The file SLEPT_FILE has the seconds of all sleeps, as a time_t.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

// Declares `next`: the C library's function of this name.
#define NEXT(name)               \
  static __typeof__(&name) next; \
  if (!next) next = dlsym(RTLD_NEXT, #name)

static const char STEP_LINE[] = " trained round=";
static const time_t NEVER_SLEPT = 0;
static const volatile time_t *slept = &NEVER_SLEPT;
static struct timespec step;
static _Thread_local int has_stepped;

__attribute__((constructor)) static void begin(void) {
  const char *millis = getenv("STEP_MS"), *path = getenv("SLEPT_FILE");
  if (!millis || !path) abort();
  step = (struct timespec){atol(millis) / 1000, atol(millis) % 1000 * 1000000};
  int file = open(path, O_RDONLY);
  slept = mmap(NULL, sizeof *slept, PROT_READ, MAP_SHARED, file, 0);
  if (slept == MAP_FAILED) abort();
  close(file);
}

ssize_t write(int file, const void *bytes, size_t length) {
  NEXT(write);
  if (file == STDERR_FILENO && memmem(bytes, length, STEP_LINE, sizeof STEP_LINE - 1)) has_stepped = 1;
  return next(file, bytes, length);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
  NEXT(clock_gettime);
  if (clock != CLOCK_MONOTONIC) return next(clock, time);
  if (has_stepped) {
    has_stepped = 0;
    for (struct timespec left = step; nanosleep(&left, &left) != 0;) continue;
  }
  int result = next(clock, time);
  time->tv_sec -= *slept;
  return result;
}

// Rust's standard library gives a futex its deadline on the monotonic clock, and the kernel's clock has not slept.
long syscall(long number, ...) {
  NEXT(syscall);
  long args[6];
  va_list list;
  va_start(list, number);
  for (int at = 0; at < 6; at++) args[at] = va_arg(list, long);
  va_end(list);
  struct timespec deadline;
  if (number == SYS_futex && ((int)args[1] & ~FUTEX_PRIVATE_FLAG) == FUTEX_WAIT_BITSET && args[3]) {
    deadline = *(struct timespec *)args[3];
    deadline.tv_sec += *slept;
    args[3] = (long)&deadline;
  }
  return next(number, args[0], args[1], args[2], args[3], args[4], args[5]);
}
