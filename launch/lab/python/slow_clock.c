// Makes a process's monotonic clock run FACTOR times slower, and stretches its waits to match. `real_peers.py` preloads this
// library, so that heartbeats, keep-alive packets and timeouts leave time for more peers than the cores can carry.
// It covers the calls that Rust's standard library and tokio use on Linux. The time of day stays as it is.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <limits.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <sys/epoll.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define SECOND 1000000000

// Declares `next`: the C library's function of this name.
#define NEXT(name)                \
  static __typeof__(&name) next;  \
  if (!next) next = dlsym(RTLD_NEXT, #name)

static struct timespec stretched(struct timespec time) {
  if (time.tv_sec >= LONG_MAX / FACTOR - 1) return time;
  long nanos = time.tv_nsec * FACTOR;
  return (struct timespec){time.tv_sec * FACTOR + nanos / SECOND, nanos % SECOND};
}

int clock_gettime(clockid_t clock, struct timespec *time) {
  NEXT(clock_gettime);
  int result = next(clock, time);
  if (result == 0 && clock == CLOCK_MONOTONIC) {
    *time = (struct timespec){time->tv_sec / FACTOR, (time->tv_sec % FACTOR * SECOND + time->tv_nsec) / FACTOR};
  }
  return result;
}

int epoll_wait(int poll, struct epoll_event *events, int count, int millis) {
  NEXT(epoll_wait);
  return next(poll, events, count, millis > 0 && millis < INT_MAX / FACTOR ? millis * FACTOR : millis);
}

// A futex's timeout is a duration or a time of the monotonic clock. Both are multiplied, since the clock counts from zero.
long syscall(long number, ...) {
  NEXT(syscall);
  long args[6];
  va_list list;
  va_start(list, number);
  for (int at = 0; at < 6; at++) args[at] = va_arg(list, long);
  va_end(list);
  struct timespec timeout;
  int operation = args[1] & ~FUTEX_PRIVATE_FLAG;
  if (number == SYS_futex && (operation == FUTEX_WAIT || operation == FUTEX_WAIT_BITSET) && args[3]) {
    timeout = stretched(*(struct timespec *)args[3]);
    args[3] = (long)&timeout;
  }
  return next(number, args[0], args[1], args[2], args[3], args[4], args[5]);
}
