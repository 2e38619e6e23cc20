/* Preloaded into a process (LD_PRELOAD) to inject disk and clock faults.
 *
 * SHIM_DATA is the directory whose files are watched. SHIM_DIRECTORY has the control files:
 *   synced     Written here: a line "FILE LENGTH OFFSET" for every successful sync of a file, and "FILE directory
 *              FILE/NAME/..." for every successful sync of a directory. FILE is the inode and the creation time in
 *              nanoseconds, since new files often reuse the inode of a removed one. OFFSET is where the descriptor writes
 *              next. A power failure may remove everything that is not listed.
 *   fail       While it exists, every sync fails with EIO and adds a line "FILE failed". Like Linux, the test then treats
 *              the data as lost: a later sync does not write it.
 *   slow       While it exists, every sync takes that many milliseconds longer and adds a line "FILE slow".
 *   disk       A `struct disk`, for the other faults of the disk. It is mapped, so that healthy calls cost no system call.
 *   nolinks    While it exists, hard links fail with EPERM.
 *   nothreads  While it exists, new threads fail with EAGAIN.
 *   clock      Two 8-byte integers: nanoseconds to add to the wall clock, and how often the shifted clock was read. */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

/* The function that one of ours overrides. */
#define REAL(name)                                 \
    ({                                             \
        static __typeof__(name) *real;             \
        if (!real) real = dlsym(RTLD_NEXT, #name); \
        real;                                      \
    })

#define BLOCK_BYTES 4096
/* How often a waiting call looks whether its fault has ended. */
#define POLL_MICROSECONDS 50000

/* These types must match src/shim/disk.rs. */
enum { FAIL = -1, HANG = -2 };
enum call { OPEN = 1, READ, WRITE, RENAME, LINK, UNLINK, MKDIR };
enum effect { FAILED_READ, DELAYED_READ, FAILED_WRITE, DELAYED_SYNC, FAILED_CALL, BAD_BLOCK_READ, EFFECTS };

/* Every failure is EIO. */
struct disk {
    /* 0, FAIL, HANG, or the microseconds that a read takes. */
    int64_t reads;
    /* 0, FAIL for every call that changes a file or a directory, or HANG for syncs. */
    int64_t writes;
    /* This call fails once, after it has succeeded so often. */
    int64_t failing_call, successes;
    /* The block of this file that has this offset cannot be read. */
    int64_t bad_inode, bad_offset;
    /* Written here: how many calls each effect has hit. */
    int64_t hits[EFFECTS];
    /* `reads` and `failing_call` affect only the files whose paths contain this. */
    char text[];
};

typedef int sync_function(int);
typedef int clock_function(clockid_t, struct timespec *);

static sync_function *real_fsync, *real_fdatasync;
static clock_function *real_clock_gettime;
static const char *data, *directory;
static volatile int64_t *wall_clock;
static volatile struct disk *disk;
static int synced = -1;

static int control_file(const char *name, int flags) {
    char path[4096];
    if (!directory) return -1;
    snprintf(path, sizeof path, "%s/%s", directory, name);
    return open(path, flags | O_CLOEXEC, 0600);
}

/* Returns a copy, because some programs, such as PostgreSQL, overwrite their environment with a title for ps. */
static const char *setting(const char *name) {
    const char *value = getenv(name);
    return value ? strdup(value) : NULL;
}

/* Returns NULL if the control file does not exist. */
static void *mapped_control_file(const char *name) {
    int file = control_file(name, O_RDWR);
    if (file < 0) return NULL;
    void *page = mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
    return page == MAP_FAILED ? NULL : page;
}

__attribute__((constructor)) static void begin(void) {
    real_fsync = (sync_function *)dlsym(RTLD_NEXT, "fsync");
    real_fdatasync = (sync_function *)dlsym(RTLD_NEXT, "fdatasync");
    real_clock_gettime = (clock_function *)dlsym(RTLD_NEXT, "clock_gettime");
    data = setting("SHIM_DATA");
    /* A server changes its current directory. */
    const char *controls = getenv("SHIM_DIRECTORY");
    directory = controls ? realpath(controls, NULL) : NULL;
    synced = control_file("synced", O_WRONLY | O_APPEND | O_CREAT);
    wall_clock = mapped_control_file("clock");
    disk = mapped_control_file("disk");
}

/* Whether a file is in the watched directory, and its path there contains the text. As for openat, `name` is relative to
 * the descriptor `at`. If it is empty, the file is `at` itself. */
static int is_watched(int at, const char *name, const volatile char *text) {
    char link[64] = "/proc/self/cwd", path[8192];
    if (!data) return 0;
    if (at != AT_FDCWD) snprintf(link, sizeof link, "/proc/self/fd/%d", at);
    ssize_t length = *name == '/' ? 0 : readlink(link, path, sizeof path / 2);
    if (length < 0) return 0;
    snprintf(path + length, sizeof path - length, "%s%s", length > 0 && *name ? "/" : "", name);
    const char *rest = path + strlen(data);
    /* The text log "replica-1.log" may be beside the directory "replica-1". */
    return strncmp(path, data, strlen(data)) == 0 && (!*rest || *rest == '/') && strstr(rest, (const char *)text);
}

static void count(enum effect effect) { __atomic_fetch_add(&disk->hits[effect], 1, __ATOMIC_RELAXED); }

static int fail(enum effect effect) {
    count(effect);
    errno = EIO;
    return 1;
}

static int fails_once(enum call call, int at, const char *name) {
    if (!disk || disk->failing_call != call || !is_watched(at, name, disk->text)) return 0;
    return __atomic_fetch_sub(&disk->successes, 1, __ATOMIC_RELAXED) == 0 && fail(FAILED_CALL);
}

static int change_fails(enum call call, int at, const char *name) {
    if (disk && disk->writes == FAIL && is_watched(at, name, "")) return fail(FAILED_WRITE);
    return fails_once(call, at, name);
}

static int is_on(const char *name) {
    int file = control_file(name, O_RDONLY);
    if (file >= 0) close(file);
    return file >= 0;
}

/* Writes the identity of a file, as in src/shim/power.rs. Returns its length, or 0 if there is no such file. */
static int identity(int at, const char *path, char *text, int room) {
    struct statx info;
    int flags = *path ? AT_SYMLINK_NOFOLLOW : AT_EMPTY_PATH;
    if (statx(at, path, flags, STATX_INO | STATX_BTIME, &info) != 0) return 0;
    int64_t made = info.stx_btime.tv_sec * INT64_C(1000000000) + info.stx_btime.tv_nsec;
    if (!(info.stx_mask & STATX_BTIME)) made = 0;
    return snprintf(text, room, "%ju.%jd", (uintmax_t)info.stx_ino, (intmax_t)made);
}

/* Returns whether it waited. */
static int wait_if_slow(void) {
    char text[16] = "";
    int file = control_file("slow", O_RDONLY);
    if (file < 0) return 0;
    ssize_t length = read(file, text, sizeof text - 1);
    close(file);
    return length > 0 && usleep(1000 * atoi(text)) == 0;
}

static void record(const char *line, int length) {
    if (synced >= 0 && write(synced, line, length) != length) abort();
}

/* Writes the line for a directory. Returns its length, or -1 if the directory cannot be read or the line is too long. */
static int directory_line(int file, const char *self, char *line, int room) {
    char path[64], entry_is[64];
    struct dirent *entry;
    snprintf(path, sizeof path, "/proc/self/fd/%d", file);
    DIR *entries = opendir(path);
    if (!entries) return -1;
    int length = snprintf(line, room, "%s directory ", self);
    while (length < room && (entry = readdir(entries))) {
        if (!strcmp(entry->d_name, ".") || !strcmp(entry->d_name, "..")) continue;
        /* The entry may have been removed meanwhile. */
        if (!identity(dirfd(entries), entry->d_name, entry_is, sizeof entry_is)) continue;
        length += snprintf(line + length, room - length, "%s/%s/", entry_is, entry->d_name);
    }
    closedir(entries);
    if (length + 1 >= room) return -1;
    line[length] = '\n';
    return length + 1;
}

static int watched_sync(int file, sync_function *real) {
    if (!is_watched(file, "", "")) return real(file);
    static __thread char line[65536];
    char self[64];
    /* Read before the sync, which need not cover what is written meanwhile. */
    off_t offset = lseek(file, 0, SEEK_CUR);
    struct stat before;
    int known = fstat(file, &before) == 0 && identity(file, "", self, sizeof self), length = -1;
    if (wait_if_slow() && known) record(line, snprintf(line, sizeof line, "%s slow\n", self));
    if (disk && disk->writes == HANG) count(DELAYED_SYNC);
    while (disk && disk->writes == HANG) usleep(POLL_MICROSECONDS);
    if (is_on("fail") || (disk && disk->writes == FAIL && fail(FAILED_WRITE))) {
        if (known) record(line, snprintf(line, sizeof line, "%s failed\n", self));
        errno = EIO;
        return -1;
    }
    if (known && S_ISDIR(before.st_mode))
        length = directory_line(file, self, line, sizeof line);
    else if (known)
        length = snprintf(line, sizeof line, "%s %jd %jd\n", self, (intmax_t)before.st_size, (intmax_t)offset);
    int result = real(file);
    if (result == 0 && length > 0) record(line, length);
    return result;
}

int fsync(int file) { return watched_sync(file, real_fsync); }

int fdatasync(int file) { return watched_sync(file, real_fdatasync); }

/* A negative offset stands for the position of the descriptor. */
static int reads_bad_block(int file, off64_t offset, size_t length) {
    struct stat found;
    if (!disk->bad_inode || fstat(file, &found) != 0 || found.st_ino != disk->bad_inode || !is_watched(file, "", "")) return 0;
    if (offset < 0) offset = lseek(file, 0, SEEK_CUR);
    int64_t start = disk->bad_offset / BLOCK_BYTES * BLOCK_BYTES;
    return offset < start + BLOCK_BYTES && start < offset + (int64_t)length;
}

static int read_fails(int file, off64_t offset, size_t length) {
    if (!disk) return 0;
    if (disk->reads && is_watched(file, "", disk->text)) {
        if (disk->reads != FAIL) count(DELAYED_READ);
        for (int64_t waited = 0; disk->reads == HANG || waited < disk->reads; waited += POLL_MICROSECONDS)
            usleep(POLL_MICROSECONDS);
        if (disk->reads == FAIL) return fail(FAILED_READ);
    }
    return reads_bad_block(file, offset, length) ? fail(BAD_BLOCK_READ) : fails_once(READ, file, "");
}

ssize_t read(int file, void *bytes, size_t length) { return read_fails(file, -1, length) ? -1 : REAL(read)(file, bytes, length); }

ssize_t pread64(int file, void *bytes, size_t length, off64_t offset) {
    return read_fails(file, offset, length) ? -1 : REAL(pread64)(file, bytes, length, offset);
}

ssize_t pread(int file, void *bytes, size_t length, off_t offset) { return pread64(file, bytes, length, offset); }

/* RocksDB reads its manifests and write-ahead files with this, and the C library does not call our `read`. */
#undef fread_unlocked
size_t fread_unlocked(void *restrict bytes, size_t size, size_t items, FILE *restrict stream) {
    return read_fails(fileno(stream), -1, size * items) ? 0 : REAL(fread_unlocked)(bytes, size, items, stream);
}

ssize_t write(int file, const void *bytes, size_t length) {
    return change_fails(WRITE, file, "") ? -1 : REAL(write)(file, bytes, length);
}

ssize_t pwrite64(int file, const void *bytes, size_t length, off64_t offset) {
    return change_fails(WRITE, file, "") ? -1 : REAL(pwrite64)(file, bytes, length, offset);
}

ssize_t pwrite(int file, const void *bytes, size_t length, off_t offset) { return pwrite64(file, bytes, length, offset); }

static int open_in(int at, const char *path, int flags, va_list rest) {
    int creates = flags & O_CREAT || (flags & O_TMPFILE) == O_TMPFILE;
    if (creates ? change_fails(OPEN, at, path) : fails_once(OPEN, at, path)) return -1;
    return REAL(openat64)(at, path, flags, creates ? va_arg(rest, mode_t) : 0);
}

#define OPEN_IN(at)                              \
    va_list rest;                                \
    va_start(rest, flags);                       \
    int file = open_in(at, path, flags, rest);   \
    va_end(rest);                                \
    return file;

int open(const char *path, int flags, ...) { OPEN_IN(AT_FDCWD) }

int open64(const char *path, int flags, ...) { OPEN_IN(AT_FDCWD) }

int openat64(int at, const char *path, int flags, ...) { OPEN_IN(at) }

DIR *opendir(const char *path) { return fails_once(OPEN, AT_FDCWD, path) ? NULL : REAL(opendir)(path); }

int rename(const char *from, const char *to) { return change_fails(RENAME, AT_FDCWD, to) ? -1 : REAL(rename)(from, to); }

int mkdir(const char *path, mode_t mode) { return change_fails(MKDIR, AT_FDCWD, path) ? -1 : REAL(mkdir)(path, mode); }

int unlinkat(int at, const char *path, int flags) { return change_fails(UNLINK, at, path) ? -1 : REAL(unlinkat)(at, path, flags); }

int unlink(const char *path) { return unlinkat(AT_FDCWD, path, 0); }

int rmdir(const char *path) { return unlinkat(AT_FDCWD, path, AT_REMOVEDIR); }

int linkat(int from_at, const char *from, int to_at, const char *to, int flags) {
    if (is_on("nolinks")) {
        errno = EPERM;
        return -1;
    }
    return change_fails(LINK, to_at, to) ? -1 : REAL(linkat)(from_at, from, to_at, to, flags);
}

int link(const char *from, const char *to) { return linkat(AT_FDCWD, from, AT_FDCWD, to, 0); }

int pthread_create(pthread_t *thread, const pthread_attr_t *attributes, void *(*begin)(void *), void *argument) {
    if (is_on("nothreads")) return EAGAIN;
    return REAL(pthread_create)(thread, attributes, begin, argument);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    /* Constructors of other libraries may call this before ours has run. */
    if (!real_clock_gettime) real_clock_gettime = (clock_function *)dlsym(RTLD_NEXT, "clock_gettime");
    int result = real_clock_gettime(clock, time);
    int is_wall_clock = clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE;
    if (result == 0 && wall_clock && is_wall_clock && wall_clock[0] != 0) {
        int64_t moved = time->tv_sec * INT64_C(1000000000) + time->tv_nsec + wall_clock[0];
        __atomic_fetch_add(&wall_clock[1], 1, __ATOMIC_RELAXED);
        time->tv_sec = moved / INT64_C(1000000000);
        time->tv_nsec = moved % INT64_C(1000000000);
    }
    return result;
}

int gettimeofday(struct timeval *restrict time, void *restrict zone) {
    struct timespec now;
    (void)zone;
    if (clock_gettime(CLOCK_REALTIME, &now) != 0) return -1;
    time->tv_sec = now.tv_sec;
    time->tv_usec = now.tv_nsec / 1000;
    return 0;
}
