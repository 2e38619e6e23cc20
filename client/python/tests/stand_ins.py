"""Scripted servers, a proxy and a resolver for the tests. All of them stay on the loopback interface."""

import socket
import ssl
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from http.client import parse_headers
from select import select

STOCK = b'{"data":{"name":"Mug","price":999999998990000000.01}}'


def until(condition):
    while not condition():
        time.sleep(0.002)


def in_thread(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def response(status=200, body=STOCK, headers=""):
    head = f"HTTP/1.1 {status} X\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n{headers}\r\n"
    return head.encode() + body


def error(status, kind):
    return response(status, b'{"error":{"kind":"%s","message":"no","outcome":"not_applied"}}' % kind.encode())


def tls_context(authority, name):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert(name).configure_cert(context)
    return context


def then_hang_up(data):
    def reply(connection):
        connection.sendall(data)
        connection.shutdown(socket.SHUT_RDWR)

    return reply


@dataclass
class Received:
    line: str
    headers: dict
    connection: socket.socket
    body: bytes = b""


class Server:
    """Gives each request the next reply, and repeats the last one. A reply is bytes, or a function of a socket."""

    def __init__(self, *replies, tls=None, host="127.0.0.1", reads_bodies=True):
        self.replies, self.tls, self.reads_bodies = list(replies or [response()]), tls, reads_bodies
        self.requests, self.accepted, self.ended = [], [], []
        self.listener = socket.create_server(("127.0.0.1", 0), backlog=256)
        self.port = self.listener.getsockname()[1]
        self.url = f"{'https' if tls else 'http'}://{host}:{self.port}"
        in_thread(self.accept)

    def accept(self):
        while True:
            self.accepted.append(self.listener.accept()[0])
            in_thread(self.serve, self.accepted[-1])

    def serve(self, connection):
        with suppress(OSError):
            if self.tls:
                connection = self.tls.wrap_socket(connection, server_side=True, do_handshake_on_connect=False)
                connection.do_handshake()
            with connection.makefile("rb") as reader:
                while line := reader.readline():
                    request = Received(line.decode("latin-1").strip(), dict(parse_headers(reader)), connection)
                    if self.reads_bodies:
                        request.body = reader.read(int(request.headers.get("Content-Length", 0)))
                    reply = self.replies.pop(0) if self.replies[1:] else self.replies[0]
                    self.requests.append(request)
                    reply(connection) if callable(reply) else connection.sendall(reply)
        # Closing a socket with unread data would discard what was sent last, such as a TLS alert.
        with suppress(OSError):
            while socket.socket.recv(connection, 65536):
                pass
        connection.close()
        self.ended.append(connection)

    def wait_until_all_are_closed(self):
        until(lambda: len(self.ended) == len(self.accepted))


def tunnel_to(server):
    """The reply of a proxy to CONNECT."""

    def reply(client):
        with socket.create_connection(("127.0.0.1", server.port)) as upstream:
            client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
            while True:
                source = select([client, upstream], [], [])[0][0]
                if not (data := source.recv(65536)):
                    raise ConnectionError
                (upstream if source is client else client).sendall(data)

    return reply


class Resolver:
    """Replaces `getaddrinfo`. `names` has a list of addresses, an error, or an event for which the lookup waits."""

    def __init__(self):
        self.names, self.asked, self.real = {}, [], socket.getaddrinfo

    def __call__(self, host, port, *_, **__):
        answer = (
            [host] if host.startswith("127.") else self.names.get(host, socket.gaierror(socket.EAI_NONAME, "no name"))
        )
        self.asked.append(host)
        if isinstance(answer, Exception):
            raise answer
        if isinstance(answer, threading.Event):
            answer.wait()
            answer = ["127.0.0.1"]
        return [self.real(address, port, type=socket.SOCK_STREAM)[0] for address in answer]
