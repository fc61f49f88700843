// Makes a program that preloads this library see CORES cores.
#define _GNU_SOURCE
#include <sched.h>

int sched_getaffinity([[maybe_unused]] pid_t pid, size_t size, cpu_set_t *cores) {
  CPU_ZERO_S(size, cores);
  for (int core = 0; core < CORES; core++) {
    CPU_SET_S(core, size, cores);
  }
  return 0;
}
