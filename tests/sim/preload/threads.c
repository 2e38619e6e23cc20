/* Runs one thread at a time, in an order that the seed determines.
 *
 * A thread runs until it waits: for a lock, a condition, a socket, the disk or the time. Running takes no virtual time.
 * The threads are real ones, and all but one of them sleep on their semaphore. */
#include "runtime.h"

#include <limits.h>
#include <linux/futex.h>
#include <pthread.h>
#include <semaphore.h>
#include <stdarg.h>
#include <sys/random.h>
#include <sys/syscall.h>

#define THREADS_MAX 1024
/* On a busy machine, one in this many wake-ups is late. */
#define STALL_EVERY 16
/* A thread that yields in a loop waits for another thread or for the clock, so time must pass. */
#define YIELD_TIME 20000
/* So does one that only reads the clock. The crate quanta does that for up to 200 ms at the start of each server. */
#define SPIN_READS 20000
#define SPIN_TIME 200000000

struct thread {
    bool exists, was_woken;
    /* When it can run again, and what wakes it before that. */
    int64_t runs_at;
    const void *awaited;
    sem_t turn;
    pthread_t handle;
    void *(*start)(void *), *argument;
    int clock_reads, destructor_rounds;
};

static struct thread threads[THREADS_MAX];
/* The high-water mark of used slots. */
static struct thread *threads_end = threads;
static __thread __attribute__((tls_model("initial-exec"))) struct thread *self;
static pthread_key_t exit_key;
/* The id of the thread that just exited. */
static long leaving;

/* False before the constructor has run. Functions then do what the C library does. */
bool is_simulated(void) { return self != NULL; }

/* Chooses a runnable thread, advancing time until there is one. */
static struct thread *choose(void) {
    for (;;) {
        struct thread *chosen = NULL;
        int64_t first = NEVER;
        int candidates = 0;
        for (struct thread *thread = threads; thread < threads_end; thread++) {
            if (!thread->exists) continue;
            if (thread->runs_at < first) first = thread->runs_at;
            if (thread->runs_at <= machine.now && next_random() % ++candidates == 0) chosen = thread;
        }
        if (chosen) return chosen;
        end_turn(first);
    }
}

static void await_turn(void) {
    while (sem_wait(&self->turn) != 0) {}
    /* An exiting thread still frees its stack and its memory. */
    while (leaving && REAL(syscall)(SYS_tkill, leaving, 0) == 0) REAL(sched_yield)();
    leaving = 0;
}

/* Returns whether `wake` was called for the address before the deadline. */
bool wait_for(const void *address, int64_t deadline) {
    int error = errno;
    self->awaited = address;
    self->runs_at = deadline;
    self->was_woken = false;
    self->clock_reads = 0;
    struct thread *next = choose();
    if (next != self) {
        sem_post(&next->turn);
        await_turn();
    }
    self->awaited = NULL;
    errno = error;
    return self->was_woken;
}

int wake(const void *address, int threads_max) {
    int woken = 0;
    for (struct thread *thread = threads; thread < threads_end && woken < threads_max; thread++) {
        if (thread->awaited != address) continue;
        bool is_late = machine.stall_max > 0 && next_random() % STALL_EVERY == 0;
        thread->runs_at = machine.now + (is_late ? next_random() % machine.stall_max : 0);
        thread->awaited = NULL;
        thread->was_woken = true;
        woken++;
    }
    return woken;
}

/* Converts a time of any clock into a deadline. It asks the clock, because shim.c may have shifted it. */
static int64_t deadline_at(clockid_t clock, const struct timespec *time) {
    struct timespec now;
    clock_gettime(clock, &now);
    return machine.now + nanoseconds(time) - nanoseconds(&now);
}

/* Threads */

static struct thread *new_thread(void) {
    struct thread *thread = threads;
    while (thread < threads_end && thread->exists) thread++;
    if (thread == threads + THREADS_MAX) abort();
    if (thread == threads_end) threads_end++;
    *thread = (struct thread){.exists = true, .runs_at = machine.now};
    sem_init(&thread->turn, 0, 0);
    return thread;
}

/* The destructors of thread-local values can take locks, so a thread keeps its turn until their last round. */
static void leave(void *thread) {
    if (++self->destructor_rounds < PTHREAD_DESTRUCTOR_ITERATIONS) {
        pthread_setspecific(exit_key, thread);
        return;
    }
    self->exists = false;
    wake(self, INT_MAX);
    struct thread *next = choose();
    self = NULL;
    leaving = REAL(syscall)(SYS_gettid);
    sem_post(&next->turn);
}

void adopt_main_thread(void) {
    pthread_key_create(&exit_key, leave);
    self = new_thread();
}

static void *run(void *thread) {
    self = thread;
    await_turn();
    pthread_setspecific(exit_key, thread);
    return self->start(self->argument);
}

int pthread_create(pthread_t *handle, const pthread_attr_t *attributes, void *(*start)(void *), void *argument) {
    struct thread *thread = new_thread();
    thread->start = start;
    thread->argument = argument;
    if (REAL(pthread_create)(&thread->handle, attributes, run, thread) != 0) abort();
    *handle = thread->handle;
    return 0;
}

int pthread_join(pthread_t handle, void **result) {
    for (struct thread *thread = threads; thread < threads_end; thread++) {
        if (thread->exists && pthread_equal(thread->handle, handle)) {
            wait_for(thread, NEVER);
            break;
        }
    }
    return REAL(pthread_join)(handle, result);
}

/* RocksDB seeds a thread's RNG with std::hash of its handle, which is an address. */
size_t hash_bytes(const void *bytes, size_t length, size_t seed) __asm__("_ZSt11_Hash_bytesPKvmm");
size_t hash_bytes(const void *bytes, size_t length, size_t seed) {
    static __typeof__(hash_bytes) *real;
    if (!real) real = dlsym(RTLD_NEXT, "_ZSt11_Hash_bytesPKvmm");
    pthread_t handle = pthread_self();
    return length == sizeof handle && memcmp(bytes, &handle, length) == 0 ? (size_t)(self - threads) : real(bytes, length, seed);
}

/* Sleeping */

void note_clock_read(void) {
    if (is_simulated() && ++self->clock_reads == SPIN_READS) wait_for(NULL, machine.now + SPIN_TIME);
}

int sched_yield(void) {
    if (is_simulated()) wait_for(NULL, machine.now + YIELD_TIME);
    return 0;
}

int clock_nanosleep(clockid_t clock, int flags, const struct timespec *time, struct timespec *left) {
    wait_for(NULL, flags & TIMER_ABSTIME ? deadline_at(clock, time) : machine.now + nanoseconds(time));
    return 0;
}

int nanosleep(const struct timespec *time, struct timespec *left) {
    return clock_nanosleep(CLOCK_MONOTONIC, 0, time, left);
}

int usleep(useconds_t microseconds) {
    wait_for(NULL, machine.now + microseconds * INT64_C(1000));
    return 0;
}

/* Locks. The real ones keep their state, but nobody blocks in them. */

#define LOCK(lock, try_lock, type)                         \
    int lock(type *address) {                              \
        if (!is_simulated()) return REAL(lock)(address);   \
        int result;                                        \
        while ((result = try_lock(address)) == EBUSY) {    \
            wait_for(address, NEVER);                      \
        }                                                  \
        return result;                                     \
    }

#define UNLOCK(unlock, type)                        \
    int unlock(type *address) {                     \
        if (is_simulated()) wake(address, INT_MAX); \
        return REAL(unlock)(address);               \
    }

LOCK(pthread_mutex_lock, pthread_mutex_trylock, pthread_mutex_t)
LOCK(pthread_rwlock_rdlock, pthread_rwlock_tryrdlock, pthread_rwlock_t)
LOCK(pthread_rwlock_wrlock, pthread_rwlock_trywrlock, pthread_rwlock_t)
UNLOCK(pthread_mutex_unlock, pthread_mutex_t)
UNLOCK(pthread_rwlock_unlock, pthread_rwlock_t)

/* Condition variables */

static int wait_for_condition(pthread_cond_t *condition, pthread_mutex_t *mutex, int64_t deadline) {
    pthread_mutex_unlock(mutex);
    bool was_woken = wait_for(condition, deadline);
    pthread_mutex_lock(mutex);
    return was_woken ? 0 : ETIMEDOUT;
}

int pthread_cond_wait(pthread_cond_t *condition, pthread_mutex_t *mutex) {
    return wait_for_condition(condition, mutex, NEVER);
}

int pthread_cond_clockwait(pthread_cond_t *condition, pthread_mutex_t *mutex, clockid_t clock, const struct timespec *end) {
    return wait_for_condition(condition, mutex, deadline_at(clock, end));
}

int pthread_cond_timedwait(pthread_cond_t *condition, pthread_mutex_t *mutex, const struct timespec *end) {
    return pthread_cond_clockwait(condition, mutex, CLOCK_REALTIME, end);
}

int pthread_cond_signal(pthread_cond_t *condition) {
    wake(condition, 1);
    return 0;
}

int pthread_cond_broadcast(pthread_cond_t *condition) {
    wake(condition, INT_MAX);
    return 0;
}

/* Rust's locks, channels and parked threads use futexes directly. */

static long futex(uint32_t *address, int operation, uint32_t value, const struct timespec *time) {
    int command = operation & FUTEX_CMD_MASK;
    if (command == FUTEX_WAKE || command == FUTEX_WAKE_BITSET) return wake(address, value > INT_MAX ? INT_MAX : value);
    if (command != FUTEX_WAIT && command != FUTEX_WAIT_BITSET) abort();
    if (*address != value) return fail(EAGAIN);
    clockid_t clock = operation & FUTEX_CLOCK_REALTIME ? CLOCK_REALTIME : CLOCK_MONOTONIC;
    int64_t deadline = NEVER;
    if (time) deadline = command == FUTEX_WAIT ? machine.now + nanoseconds(time) : deadline_at(clock, time);
    /* Condvar::wait_timeout_while waits again until its deadline is in the past, so every wait must take some time. */
    if (deadline <= machine.now) deadline = machine.now + 1;
    return wait_for(address, deadline) ? 0 : fail(ETIMEDOUT);
}

long syscall(long number, ...) {
    long words[6];
    va_list arguments;
    va_start(arguments, number);
    for (int place = 0; place < 6; place++) words[place] = va_arg(arguments, long);
    va_end(arguments);
    if (is_simulated() && number == SYS_futex) return futex((void *)words[0], words[1], words[2], (void *)words[3]);
    /* Also before the constructor, when the allocator chooses the address of the heap. RocksDB and hash maps order
     * things by address. */
    if (number == SYS_getrandom) return getrandom((void *)words[0], words[1], words[2]);
    return REAL(syscall)(number, words[0], words[1], words[2], words[3], words[4], words[5]);
}
