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
 *   reads      A letter and a text with a zero byte at its end. Reads of the files whose paths contain the text fail with
 *              EIO while the letter is 'f', and wait while it is 'h'. It is mapped, so that other reads cost no system call.
 *   nolinks    While it exists, hard links fail with EPERM.
 *   nothreads  While it exists, new threads fail with EAGAIN.
 *   clock      Two 8-byte integers: nanoseconds to add to the wall clock, and how often the shifted clock was read. */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

typedef int sync_function(int);
typedef ssize_t read_function(int, void *, size_t);
typedef ssize_t pread_function(int, void *, size_t, off64_t);
typedef int clock_function(clockid_t, struct timespec *);
typedef int link_function(int, const char *, int, const char *, int);
typedef int thread_function(pthread_t *, const pthread_attr_t *, void *(*)(void *), void *);

static sync_function *real_fsync, *real_fdatasync;
static clock_function *real_clock_gettime;
static const char *data, *directory;
static volatile int64_t *wall_clock;
static volatile char *read_fault;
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
    read_fault = mapped_control_file("reads");
}

/* Whether the file is in the watched directory, and its path there contains the text. */
static int is_watched(int file, const char *text) {
    char link[64], path[4096];
    if (!data) return 0;
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    ssize_t length = readlink(link, path, sizeof path - 1);
    if (length < 0) return 0;
    path[length] = 0;
    return strncmp(path, data, strlen(data)) == 0 && strstr(path + strlen(data), text);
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
    if (!is_watched(file, "")) return real(file);
    static __thread char line[65536];
    char self[64];
    /* Read before the sync, which need not cover what is written meanwhile. */
    off_t offset = lseek(file, 0, SEEK_CUR);
    struct stat before;
    int known = fstat(file, &before) == 0 && identity(file, "", self, sizeof self), length = -1;
    if (wait_if_slow() && known) record(line, snprintf(line, sizeof line, "%s slow\n", self));
    if (is_on("fail")) {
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

static int read_fails(int file) {
    if (!read_fault || !*read_fault || !is_watched(file, (const char *)read_fault + 1)) return 0;
    while (*read_fault == 'h') usleep(5000);
    if (*read_fault != 'f') return 0;
    errno = EIO;
    return 1;
}

ssize_t read(int file, void *bytes, size_t length) {
    static read_function *real;
    if (!real) real = (read_function *)dlsym(RTLD_NEXT, "read");
    return read_fails(file) ? -1 : real(file, bytes, length);
}

ssize_t pread64(int file, void *bytes, size_t length, off64_t offset) {
    static pread_function *real;
    if (!real) real = (pread_function *)dlsym(RTLD_NEXT, "pread64");
    return read_fails(file) ? -1 : real(file, bytes, length, offset);
}

ssize_t pread(int file, void *bytes, size_t length, off_t offset) { return pread64(file, bytes, length, offset); }

int linkat(int from_at, const char *from, int to_at, const char *to, int flags) {
    if (is_on("nolinks")) {
        errno = EPERM;
        return -1;
    }
    return ((link_function *)dlsym(RTLD_NEXT, "linkat"))(from_at, from, to_at, to, flags);
}

int link(const char *from, const char *to) { return linkat(AT_FDCWD, from, AT_FDCWD, to, 0); }

int pthread_create(pthread_t *thread, const pthread_attr_t *attributes, void *(*begin)(void *), void *argument) {
    if (is_on("nothreads")) return EAGAIN;
    return ((thread_function *)dlsym(RTLD_NEXT, "pthread_create"))(thread, attributes, begin, argument);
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
