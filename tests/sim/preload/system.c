/* Clocks, random numbers, the process list and the disk. Files are real; shim.c records what a power failure may remove
 * from them. */
#include "runtime.h"

#include <dirent.h>
#include <fcntl.h>
#include <stdio.h>
#include <sys/random.h>
#include <sys/statvfs.h>

#define DISK_BYTES (INT64_C(100) << 30)
#define BLOCK_BYTES 4096

int clock_gettime(clockid_t clock, struct timespec *time) {
    note_clock_read();
    bool is_wall_clock = clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE;
    int64_t now = machine.now + (is_wall_clock ? machine.boot_time : 0);
    *time = (struct timespec){now / SECOND, now % SECOND};
    return 0;
}

time_t time(time_t *result) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    if (result) *result = now.tv_sec;
    return now.tv_sec;
}

ssize_t getrandom(void *bytes, size_t length, unsigned flags) {
    for (size_t place = 0; place < length; place++) ((char *)bytes)[place] = next_random();
    return length;
}

/* RocksDB mixes all of these into the ids in its files. They would show in checksums, and so in the length of errors. */

unsigned random_device_value(void *device) __asm__("_ZNSt13random_device9_M_getvalEv");
unsigned random_device_value(void *device) { return next_random(); }

pid_t getpid(void) { return 1000; }

pid_t gettid(void) { return 1000; }

int gethostname(char *name, size_t length) { return snprintf(name, length, "simulated") < 0; }

FILE *fopen64(const char *path, const char *mode) {
    return strcmp(path, "/proc/sys/kernel/random/uuid") == 0 ? NULL : REAL(fopen64)(path, mode);
}

/* Hides the host's processes. The CLI searches them for a local cluster, and briefly waits for each server that is
 * starting or exiting. An unrelated cluster on the host would then change the timing of a run. */
DIR *opendir(const char *path) {
    if (strcmp(path, "/proc") != 0) return REAL(opendir)(path);
    errno = EACCES;
    return NULL;
}

/* A sync only takes time. Other threads run meanwhile, and the process can be killed. */
static int wait_for_disk(void) {
    wait_for(NULL, machine.now + machine.sync_time / 2 + next_random() % machine.sync_time);
    return 0;
}

int fsync(int file) { return wait_for_disk(); }

/* Must not call fsync. That name resolves to the shim, which is already recording this sync. */
int fdatasync(int file) { return wait_for_disk(); }

/* RocksDB would reserve far more than a run writes. */
int fallocate(int file, int mode, off_t offset, off_t length) { return 0; }

int fallocate64(int file, int mode, off64_t offset, off64_t length) { return 0; }

static bool is_in_data_directory(int file) {
    char link[64], path[4096] = "";
    const char *data = getenv("SHIM_DATA");
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (!data || readlink(link, path, sizeof path - 1) <= 0) return false;
    /* The text log "replica-1.log" is beside the directory "replica-1", and must not lose a panic message. */
    return strncmp(path, data, strlen(data)) == 0 && path[strlen(data)] == '/';
}

/* Files grow by `write`. What `pwrite` overwrites needs no space. */
ssize_t write(int file, const void *bytes, size_t length) {
    if (is_socket(file)) return write_socket(file, bytes, length);
    if ((int64_t)length > machine.free_bytes && is_in_data_directory(file)) return fail(ENOSPC);
    return REAL(write)(file, bytes, length);
}

#define STATVFS(name)                                                                                      \
    int name(const char *path, struct name *disk) {                                                        \
        int64_t free = (machine.free_bytes < DISK_BYTES ? machine.free_bytes : DISK_BYTES) / BLOCK_BYTES;  \
        *disk = (struct name){BLOCK_BYTES, BLOCK_BYTES, DISK_BYTES / BLOCK_BYTES, free, free};             \
        return 0;                                                                                          \
    }

STATVFS(statvfs)
STATVFS(statvfs64)
