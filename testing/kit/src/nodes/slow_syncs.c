// Preloaded into a node: each sync takes a second while the file that SLOW_SYNCS_FLAG names exists.
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

static int sync_slowly(long call, int file) {
    const char *flag = getenv("SLOW_SYNCS_FLAG");
    if (flag && access(flag, F_OK) == 0) sleep(1);
    return (int)syscall(call, file);
}

int fsync(int file) { return sync_slowly(SYS_fsync, file); }
int fdatasync(int file) { return sync_slowly(SYS_fdatasync, file); }
