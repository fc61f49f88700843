// Makes a paused process look as if its machine had been suspended. Its monotonic clock misses one second for each
// byte of the file `suspended`.
#define _DEFAULT_SOURCE
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *now) {
    struct stat file;
    time_t missed = clock == CLOCK_MONOTONIC && stat("suspended", &file) == 0 ? file.st_size : 0;
    int result = syscall(SYS_clock_gettime, clock, now);
    now->tv_sec -= missed;
    return result;
}
