/* An LD_PRELOAD library that adds 300 ms to each sync of Redis's log while the file named by $SLOW_SYNC exists. */
#include <stdlib.h>
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int fd) {
    if (access(getenv("SLOW_SYNC"), F_OK) == 0) {
        usleep(300 * 1000);
    }
    return syscall(SYS_fdatasync, fd);
}
