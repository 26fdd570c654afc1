// A preload library that delays a process's fsyncs. See fsync_delay.rs.
//
// The file $CHAOS_FSYNC_DELAY holds a number of milliseconds and a part of a path. An fsync of a
// matching file waits for that long, or until the control file is removed.

#define _GNU_SOURCE
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

#define STEP_MS 50

static int path_contains(int fd, const char *part) {
    char link[32];
    char path[PATH_MAX] = {0};
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && strstr(path, part);
}

static void delay(int fd) {
    const char *control = getenv("CHAOS_FSYNC_DELAY");
    FILE *file = control ? fopen(control, "re") : NULL;
    if (!file) return;

    long ms;
    char part[64];
    int fields = fscanf(file, "%ld %63s", &ms, part);
    fclose(file);
    if (fields != 2 || !path_contains(fd, part)) return;

    for (; ms > 0 && access(control, F_OK) == 0; ms -= STEP_MS) {
        usleep(1000 * (ms < STEP_MS ? ms : STEP_MS));
    }
}

int fsync(int fd) {
    delay(fd);
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    delay(fd);
    return syscall(SYS_fdatasync, fd);
}
