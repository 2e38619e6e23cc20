/* Takes turns with the simulated kernel. Messages to it are buffered and flushed at the end of a turn. */
#include "runtime.h"

#include <signal.h>
#include <sys/personality.h>
#include <sys/prctl.h>
#include <sys/socket.h>

struct machine machine;

static uint64_t random_state;
static char outbox[1 << 16];
static size_t outbox_length;

/* SplitMix64 (Steele, Lea and Flood 2014). */
uint64_t next_random(void) {
    uint64_t bits = random_state += UINT64_C(0x9e3779b97f4a7c15);
    bits = (bits ^ bits >> 30) * UINT64_C(0xbf58476d1ce4e5b9);
    bits = (bits ^ bits >> 27) * UINT64_C(0x94d049bb133111eb);
    return bits ^ bits >> 31;
}

static void send_all(const char *bytes, size_t length) {
    while (length > 0) {
        ssize_t sent = sendto(STDIN_FILENO, bytes, length, MSG_NOSIGNAL, NULL, 0);
        /* The kernel exited. */
        if (sent < 0) _Exit(1);
        bytes += sent;
        length -= sent;
    }
}

static void flush(void) {
    send_all(outbox, outbox_length);
    outbox_length = 0;
}

static void add(const void *bytes, size_t length) {
    if (outbox_length + length > sizeof outbox) {
        flush();
        send_all(bytes, length);
    } else if (length > 0) {
        memcpy(outbox + outbox_length, bytes, length);
        outbox_length += length;
    }
}

void tell_kernel(enum kind kind, int64_t socket, int64_t value, const void *bytes, size_t length) {
    add(&(struct message){kind, socket, value, length}, sizeof(struct message));
    add(bytes, length);
}

/* Returns when the kernel has messages for this process, or at the deadline. */
void end_turn(int64_t deadline) {
    /* Not allocated, because the application's allocator takes locks and reads the clock. Untouched pages are free. */
    static char inbox[1 << 28];
    tell_kernel(IDLE, 0, deadline, NULL, 0);
    flush();
    size_t length = 0;
    while (length < sizeof machine || length < sizeof machine + machine.length) {
        ssize_t received = read(STDIN_FILENO, inbox + length, sizeof inbox - length);
        if (received <= 0) _Exit(1);
        length += received;
        memcpy(&machine, inbox, sizeof machine);
    }
    struct message message;
    for (size_t at = sizeof machine; at < length; at += sizeof message + message.length) {
        memcpy(&message, inbox + at, sizeof message);
        deliver(&message, inbox + at + sizeof message);
    }
}

static char run_directory[4096];

/* This runs again after an exec, which tells the kernel that all sockets are closed. */
__attribute__((constructor)) static void begin(int count, char **arguments) {
    /* Libraries hash addresses, which occasionally changes a run. A container may forbid disabling ASLR. */
    int persona = personality(0xffffffff);
    if (!(persona & ADDR_NO_RANDOMIZE) && personality(persona | ADDR_NO_RANDOMIZE) != -1) execv(arguments[0], arguments);
    if (!getcwd(run_directory, sizeof run_directory)) abort();
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    /* Most processes live too briefly for huge pages to repay the cost of zeroing them. */
    prctl(PR_SET_THP_DISABLE, 1, 0, 0, 0);
    tell_kernel(START, 0, 0, NULL, 0);
    end_turn(0);
    random_state = machine.seed;
    adopt_main_thread();
}

__attribute__((destructor)) static void end(void) { flush(); }

/* The servers exit without running destructors. */
void _exit(int code) {
    flush();
    _Exit(code);
}

int execvp(const char *program, char *const arguments[]) {
    flush();
    /* The paths in LD_PRELOAD are relative, and a server has entered its data directory. No other thread runs now. */
    if (chdir(run_directory) != 0) abort();
    return REAL(execvp)(program, arguments);
}
