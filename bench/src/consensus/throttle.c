// Preloaded into a node: a sync takes as long as its thread's writes would at MB_PER_SECOND.
#include <sys/syscall.h>
#include <unistd.h>

static __thread size_t unsynced;

ssize_t pwrite64(int file, const void *bytes, size_t count, long at) {
    unsynced += count;
    return syscall(SYS_pwrite64, file, bytes, count, at);
}

int fdatasync(int file) {
    usleep(unsynced / MB_PER_SECOND);
    unsynced = 0;
    return (int)syscall(SYS_fdatasync, file);
}
