/* Preloaded into a process, this makes chosen writes, truncations and syncs fail. */
#define _GNU_SOURCE
#include <errno.h>
#include <sys/syscall.h>
#include <unistd.h>

static int calls, first, last, error;

/* Number the next calls from 1, fail those in this range, and return the count so far. */
int fail_calls(int new_first, int new_last, int new_error) {
    int before = calls;
    calls = 0, first = new_first, last = new_last, error = new_error;
    return before;
}

static int fails(void) {
    calls++;
    if (calls < first || calls > last) return 0;
    errno = error;
    return 1;
}

ssize_t pwrite64(int fd, const void *data, size_t size, off64_t at) {
    return fails() ? -1 : syscall(SYS_pwrite64, fd, data, size, at);
}
int ftruncate64(int fd, off64_t size) { return fails() ? -1 : syscall(SYS_ftruncate, fd, size); }
int fsync(int fd) { return fails() ? -1 : 0; }
int fdatasync(int fd) { return fsync(fd); }
