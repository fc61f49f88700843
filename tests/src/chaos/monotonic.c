// Preloaded before libfaketime, so that reads of the monotonic clock never reach it.
//
// mimalloc reads that clock while it initializes. libfaketime would then call malloc, and crash when it frees the block.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

typedef int (*read_clock)(clockid_t, struct timespec *);

static read_clock faked;

__attribute__((constructor)) static void find_libfaketime(void) {
    faked = (read_clock)dlsym(RTLD_NEXT, "clock_gettime");
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    if (clock == CLOCK_MONOTONIC || !faked) {
        return (int)syscall(SYS_clock_gettime, clock, time);
    }
    return faked(clock, time);
}
