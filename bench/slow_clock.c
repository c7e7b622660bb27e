// Makes the clocks of a process run 250 times slower. `bench/callgrind.py` preloads this library.
//
// A server under callgrind runs up to 250 times slower than usual, but its clocks do not. A
// connection yields after a millisecond, so it would yield after almost every expensive command
// instead of once in many pipelines. The counts would then depend on the speed of the machine.
//
// libfaketime could do the same, but would add its own instructions to every reading of a clock.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <time.h>

enum { SLOWDOWN = 250, NANOS_PER_SECOND = 1000000000 };

int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*real_clock_gettime)(clockid_t, struct timespec *);
    // The first reading of the wall clock and of the monotonic clock, in nanoseconds.
    static long long starts[2];
    if (!real_clock_gettime) real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real_clock_gettime(clock, time);
    if (result != 0 || (clock != CLOCK_REALTIME && clock != CLOCK_MONOTONIC)) return result;
    long long *start = &starts[clock == CLOCK_MONOTONIC];
    long long now = (long long)time->tv_sec * NANOS_PER_SECOND + time->tv_nsec;
    if (*start == 0) *start = now;
    now = *start + (now - *start) / SLOWDOWN;
    time->tv_sec = now / NANOS_PER_SECOND;
    time->tv_nsec = now % NANOS_PER_SECOND;
    return 0;
}
