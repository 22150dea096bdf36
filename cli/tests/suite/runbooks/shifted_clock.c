/* Adds the seconds in the file CLOCK_OFFSET_FILE to the wall clock of the process that preloads this library. */
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static volatile int64_t *offset_seconds;

__attribute__((constructor)) static void map_offset(void) {
    int file = open(getenv("CLOCK_OFFSET_FILE"), O_RDONLY | O_CLOEXEC);
    offset_seconds = mmap(NULL, sizeof *offset_seconds, PROT_READ, MAP_SHARED, file, 0);
}

int clock_gettime(clockid_t clock, struct timespec *reading) {
    int status = syscall(SYS_clock_gettime, clock, reading);
    if (status == 0 && clock == CLOCK_REALTIME && offset_seconds != NULL) {
        reading->tv_sec += *offset_seconds;
    }
    return status;
}
