/* TCP over IPv4 and epoll, as far as tokio uses them: all sockets are non-blocking and edge-triggered, and a process
 * has one epoll instance.
 *
 * A connection holds `machine.buffer_bytes` in each direction, in flight or unread. A write that does not fit is cut
 * short, and the next one fails with EAGAIN until the peer has read enough.
 *
 * Each socket has a real file descriptor, only so that its number is taken. */
#include "runtime.h"

#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <signal.h>
#include <stdarg.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/socket.h>
#include <sys/uio.h>

#define FILES_MAX 4096

struct socket {
    /* The kernel's name for it: even if it was accepted, and odd if this process created it. */
    int64_t id;
    /* An eventfd is a socket that is readable after each write. */
    bool is_event, is_connected, has_ended;
    int error, files;
    /* The address in the upper bits, and the port in the lower 16. */
    int64_t local, peer;
    /* The idle time before a keepalive probe in nanoseconds, or 0 for none. It must be set before `connect`. */
    int64_t keepalive;
    /* Received bytes from `start` to `end`, or the accept queue. */
    char *buffer;
    size_t start, end;
    /* How many more bytes it can send, and how many it has read without telling its peer. */
    size_t room, unreported;
    struct socket *first_waiting, *next_waiting, *next;
};

static struct file {
    struct socket *socket;
    bool is_watched, has_news;
    epoll_data_t token;
} files[FILES_MAX];

static int files_end;
static struct socket *sockets;
static int64_t next_id = 1;
static int pending_signal;

static struct socket *socket_of(int file) { return file >= 0 && file < FILES_MAX ? files[file].socket : NULL; }

bool is_socket(int file) { return socket_of(file) != NULL; }

static struct socket *new_socket(int64_t id) {
    struct socket *socket = calloc(1, sizeof *socket);
    socket->id = id;
    socket->room = machine.buffer_bytes;
    socket->next = sockets;
    return sockets = socket;
}

static void free_socket(struct socket *socket) {
    for (struct socket *waiting; (waiting = socket->first_waiting); free_socket(waiting)) {
        socket->first_waiting = waiting->next_waiting;
    }
    if (!socket->is_event) tell_kernel(CLOSE, socket->id, 0, NULL, 0);
    struct socket **link = &sockets;
    while (*link != socket) link = &(*link)->next;
    *link = socket->next;
    free(socket->buffer);
    free(socket);
}

static int open_file(struct socket *socket) {
    int file = REAL(eventfd)(0, EFD_NONBLOCK | EFD_CLOEXEC);
    if (file < 0 || file >= FILES_MAX) abort();
    if (file >= files_end) files_end = file + 1;
    files[file] = (struct file){.socket = socket};
    socket->files++;
    return file;
}

static void announce(struct socket *socket) {
    for (int file = 0; file < files_end; file++) files[file].has_news |= files[file].socket == socket;
    wake(files, 1);
}

static int64_t pack(const struct sockaddr *address) {
    const struct sockaddr_in *ipv4 = (const void *)address;
    return (int64_t)ntohl(ipv4->sin_addr.s_addr) << 16 | ntohs(ipv4->sin_port);
}

static int unpack(int64_t packed, struct sockaddr *address, socklen_t *length) {
    struct sockaddr_in ipv4 = {AF_INET, htons(packed), {htonl(packed >> 16)}};
    memcpy(address, &ipv4, sizeof ipv4);
    *length = sizeof ipv4;
    return 0;
}

/* Messages from the kernel */

static void add_connection(struct socket *listener, int64_t id, const char *peer) {
    struct socket *socket = new_socket(id);
    socket->is_connected = true;
    socket->local = listener->local;
    memcpy(&socket->peer, peer, sizeof socket->peer);
    struct socket **link = &listener->first_waiting;
    while (*link) link = &(*link)->next_waiting;
    *link = socket;
}

static void add_bytes(struct socket *socket, const char *bytes, size_t length) {
    if (socket->start == socket->end) socket->start = socket->end = 0;
    socket->buffer = realloc(socket->buffer, socket->end + length);
    memcpy(socket->buffer + socket->end, bytes, length);
    socket->end += length;
}

void deliver(const struct message *message, const char *bytes) {
    if (message->kind == SIGNAL) {
        pending_signal = message->value;
        wake(files, 1);
        return;
    }
    struct socket *socket = sockets;
    while (socket && socket->id != message->socket) socket = socket->next;
    if (!socket) return;
    switch (message->kind) {
    case ACCEPTED: add_connection(socket, message->value, bytes); break;
    case CONNECTED: socket->is_connected = true; break;
    case DATA: add_bytes(socket, bytes, message->length); break;
    case ROOM: socket->room += message->value; break;
    case END: socket->has_ended = true; break;
    case FAILED: socket->error = message->value; break;
    default: abort();
    }
    announce(socket);
}

/* Opening and closing */

int socket(int domain, int type, int protocol) {
    if (domain != AF_INET) return fail(EAFNOSUPPORT);
    struct socket *socket = new_socket(next_id += 2);
    socket->local = machine.address << 16;
    return open_file(socket);
}

int eventfd(unsigned count, int flags) {
    struct socket *socket = new_socket(next_id += 2);
    socket->is_event = true;
    return open_file(socket);
}

int bind(int file, __CONST_SOCKADDR_ARG address, socklen_t length) {
    socket_of(file)->local = machine.address << 16 | (uint16_t)pack(address.__sockaddr__);
    return 0;
}

int listen(int file, int backlog) {
    tell_kernel(LISTEN, socket_of(file)->id, socket_of(file)->local, NULL, 0);
    return 0;
}

int connect(int file, __CONST_SOCKADDR_ARG address, socklen_t length) {
    struct socket *socket = socket_of(file);
    socket->peer = pack(address.__sockaddr__);
    tell_kernel(CONNECT, socket->id, socket->peer, &socket->keepalive, sizeof socket->keepalive);
    return fail(EINPROGRESS);
}

int accept4(int file, __SOCKADDR_ARG address, socklen_t *length, int flags) {
    struct socket *listener = socket_of(file), *socket = listener->first_waiting;
    if (!socket) return fail(EAGAIN);
    listener->first_waiting = socket->next_waiting;
    unpack(socket->peer, address.__sockaddr__, length);
    return open_file(socket);
}

int fcntl(int file, int command, ...) {
    va_list arguments;
    va_start(arguments, command);
    void *argument = va_arg(arguments, void *);
    va_end(arguments);
    if (command == F_DUPFD_CLOEXEC && is_socket(file)) return open_file(socket_of(file));
    return REAL(fcntl)(file, command, argument);
}

int shutdown(int file, int how) {
    if (!is_socket(file)) return REAL(shutdown)(file, how);
    tell_kernel(END, socket_of(file)->id, 0, NULL, 0);
    return 0;
}

int close(int file) {
    struct socket *socket = socket_of(file);
    if (socket) {
        files[file] = (struct file){0};
        if (--socket->files == 0) free_socket(socket);
    }
    return REAL(close)(file);
}

/* Properties */

int getsockname(int file, __SOCKADDR_ARG address, socklen_t *length) {
    if (!is_socket(file)) return REAL(getsockname)(file, address, length);
    return unpack(socket_of(file)->local, address.__sockaddr__, length);
}

int getpeername(int file, __SOCKADDR_ARG address, socklen_t *length) {
    if (!is_socket(file)) return REAL(getpeername)(file, address, length);
    return unpack(socket_of(file)->peer, address.__sockaddr__, length);
}

int setsockopt(int file, int level, int name, const void *value, socklen_t length) {
    if (is_socket(file) && level == IPPROTO_TCP && name == TCP_KEEPIDLE) {
        socket_of(file)->keepalive = *(const int *)value * SECOND;
    }
    return 0;
}

int getsockopt(int file, int level, int name, void *value, socklen_t *length) {
    if (!is_socket(file) || level != SOL_SOCKET || name != SO_ERROR) return fail(ENOPROTOOPT);
    *(int *)value = socket_of(file)->error;
    return 0;
}

/* Reading and writing */

ssize_t recv(int file, void *bytes, size_t length, int flags) {
    struct socket *socket = socket_of(file);
    if (!socket) return REAL(recv)(file, bytes, length, flags);
    size_t available = socket->end - socket->start;
    if (available == 0) return socket->has_ended ? 0 : fail(socket->error ? socket->error : EAGAIN);
    if (length > available) length = available;
    memcpy(bytes, socket->buffer + socket->start, length);
    if (flags & MSG_PEEK) return length;
    socket->start += length;
    socket->unreported += length;
    /* Like TCP, it opens the window in large steps (RFC 1122, section 4.2.3.3). */
    if (socket->unreported >= machine.buffer_bytes / 2) {
        tell_kernel(ROOM, socket->id, socket->unreported, NULL, 0);
        socket->unreported = 0;
    }
    return length;
}

ssize_t write_socket(int file, const void *bytes, size_t length) {
    struct socket *socket = socket_of(file);
    if (socket->error) return fail(EPIPE);
    if (socket->is_event) {
        announce(socket);
    } else if (length > 0) {
        if (socket->room == 0) return fail(EAGAIN);
        bool is_partial = length > socket->room;
        if (is_partial) length = socket->room;
        socket->room -= length;
        tell_kernel(DATA, socket->id, is_partial, bytes, length);
    }
    return length;
}

ssize_t send(int file, const void *bytes, size_t length, int flags) {
    return is_socket(file) ? write_socket(file, bytes, length) : REAL(send)(file, bytes, length, flags);
}

ssize_t writev(int file, const struct iovec *parts, int count) {
    if (!is_socket(file)) return REAL(writev)(file, parts, count);
    ssize_t length = 0;
    for (int part = 0; part < count; part++) {
        ssize_t written = write_socket(file, parts[part].iov_base, parts[part].iov_len);
        if (written < 0) return length > 0 ? length : -1;
        length += written;
    }
    return length;
}

ssize_t sendmsg(int file, const struct msghdr *message, int flags) {
    return is_socket(file) ? writev(file, message->msg_iov, message->msg_iovlen) : REAL(sendmsg)(file, message, flags);
}

/* Waiting */

static uint32_t readiness(const struct socket *socket) {
    if (socket->error) return EPOLLIN | EPOLLOUT | EPOLLRDHUP | EPOLLHUP | EPOLLERR;
    bool is_readable = socket->is_event || socket->first_waiting || socket->start < socket->end;
    bool is_writable = socket->is_connected && socket->room > 0;
    return (is_readable ? EPOLLIN : 0) | (is_writable ? EPOLLOUT : 0) | (socket->has_ended ? EPOLLIN | EPOLLRDHUP : 0);
}

int epoll_ctl(int epoll, int operation, int file, struct epoll_event *event) {
    if (!is_socket(file)) return REAL(epoll_ctl)(epoll, operation, file, event);
    files[file].is_watched = files[file].has_news = operation != EPOLL_CTL_DEL;
    if (files[file].is_watched) {
        files[file].token = event->data;
        if (readiness(files[file].socket)) wake(files, 1);
    }
    return 0;
}

int epoll_wait(int epoll, struct epoll_event *events, int events_max, int timeout_ms) {
    int64_t deadline = timeout_ms < 0 ? NEVER : machine.now + timeout_ms * INT64_C(1000000);
    do {
        /* The handler writes to a real pipe, which is the only real file that tokio watches. */
        if (pending_signal) {
            raise(pending_signal);
            pending_signal = 0;
            return REAL(epoll_wait)(epoll, events, events_max, 0);
        }
        int count = 0;
        for (struct file *file = files; file < files + files_end && count < events_max; file++) {
            if (!file->is_watched || !file->has_news) continue;
            file->has_news = false;
            uint32_t ready = readiness(file->socket);
            if (ready) events[count++] = (struct epoll_event){ready, file->token};
        }
        if (count > 0) return count;
    } while (wait_for(files, deadline));
    return 0;
}
