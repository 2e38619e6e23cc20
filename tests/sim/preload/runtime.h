/* The runtime of a simulated process. It is preloaded (LD_PRELOAD), and replaces the functions of the C library through
 * which a program could see anything that its seed does not determine: time, random numbers, the order of its threads,
 * and the network.
 *
 * One thread runs at a time, so the state of this library needs no locks. When all threads wait, the process gives its
 * turn back to the simulated kernel (src/kernel), which is connected to its stdin. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

/* The libc function that one of ours overrides. */
#define REAL(name)                                   \
    ({                                               \
        static __typeof__(name) *real;               \
        if (!real) real = dlsym(RTLD_NEXT, #name);   \
        real;                                        \
    })

#define SECOND INT64_C(1000000000)
#define NEVER INT64_MAX

/* These three types must match src/kernel/wire.rs. */
enum kind { START, IDLE, LISTEN, CONNECT, CONNECTED, ACCEPTED, DATA, ROOM, END, CLOSE, FAILED, SIGNAL };

/* Followed by `length` bytes. */
struct message {
    int64_t kind, socket, value, length;
};

/* What a process sees of its machine. Each turn starts with it. Times are in nanoseconds. */
struct machine {
    int64_t now, boot_time, address, sync_time, stall_max, free_bytes, buffer_bytes, seed;
    /* Of the messages that follow. */
    int64_t length;
};

#pragma GCC visibility push(hidden)

extern struct machine machine;

/* kernel.c */
void tell_kernel(enum kind kind, int64_t socket, int64_t value, const void *bytes, size_t length);
void end_turn(int64_t deadline);
uint64_t next_random(void);

/* threads.c */
bool is_simulated(void);
void adopt_main_thread(void);
bool wait_for(const void *address, int64_t deadline);
int wake(const void *address, int threads_max);
void note_clock_read(void);

/* sockets.c */
void deliver(const struct message *message, const char *bytes);
bool is_socket(int file);
ssize_t write_socket(int file, const void *bytes, size_t length);

#pragma GCC visibility pop

static inline int64_t nanoseconds(const struct timespec *time) {
    return time->tv_sec >= NEVER / SECOND / 2 ? NEVER / 2 : time->tv_sec * SECOND + time->tv_nsec;
}

static inline int fail(int error) {
    errno = error;
    return -1;
}
