// A preload library that sets a process's wall clock two hours ahead. See wrong_clock.rs.

#define _GNU_SOURCE
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define OFFSET_SECONDS 7200

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = (int)syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_REALTIME) time->tv_sec += OFFSET_SECONDS;
    return result;
}
