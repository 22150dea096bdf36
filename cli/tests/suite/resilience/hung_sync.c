/* Preloaded into a node: its syncs hang while the file named by HANG_WHILE exists. */
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int sync_when_released(long call, int file) {
    while (access(getenv("HANG_WHILE"), F_OK) == 0) usleep(20000);
    return syscall(call, file);
}

int fsync(int file) { return sync_when_released(SYS_fsync, file); }
int fdatasync(int file) { return sync_when_released(SYS_fdatasync, file); }
