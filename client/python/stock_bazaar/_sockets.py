"""The sockets of the blocking client. Every step ends with the call's timeout, including the name lookup."""

import ipaddress
import socket
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from http.client import HTTPResponse
from io import BufferedReader, RawIOBase
from threading import Thread
from time import monotonic
from typing import Any, cast

from urllib3.util.ssltransport import SSLTransport
from yarl import URL

from ._calls import CONNECT_SECONDS_MAX, PAUSE_STEP_SECONDS, Call
from ._failures import proxy_failure
from ._frontend import Proxy


class _Lookup(Thread):
    """`getaddrinfo` has no timeout, so a call waits for it in a thread, and can leave that behind."""

    def __init__(self, host: str, port: int | None):
        super().__init__(name=f"stock_bazaar looks up {host}", daemon=True)
        self.host, self.port = host, port
        self.result: Sequence[Any] | OSError = TimeoutError()

    def run(self) -> None:
        try:
            self.result = socket.getaddrinfo(self.host, self.port, type=socket.SOCK_STREAM)
        except OSError as error:
            self.result = error


# Calls share a running lookup, so a resolver that hangs does not collect threads. After a fork, none is alive.
_lookups: dict[URL, _Lookup] = {}


def _addresses(call: Call, url: URL) -> Sequence[Any]:
    host = url.raw_host or ""
    with suppress(ValueError):
        ipaddress.ip_address(host)
        return socket.getaddrinfo(host, url.port, type=socket.SOCK_STREAM)
    lookup = _lookups.get(url)
    if not (lookup and lookup.is_alive()):
        lookup = _Lookup(host, url.port)
        try:
            lookup.start()
        except RuntimeError:
            # Python 3.12 starts no thread in an `atexit` function.
            lookup.run()
        _lookups[url] = lookup
    until = monotonic() + call.patience()
    while lookup.is_alive():
        if (left := until - monotonic()) <= 0 or call.is_over:
            raise socket.gaierror(socket.EAI_AGAIN, "the name lookup timed out")
        lookup.join(min(left, PAUSE_STEP_SECONDS))
    if isinstance(lookup.result, OSError):
        raise lookup.result
    return lookup.result


def _interrupt(duplicate: socket.socket) -> None:
    """Wakes whoever waits for this socket, in any thread. Closing a socket would not do that."""
    with duplicate, suppress(OSError):
        duplicate.shutdown(socket.SHUT_RDWR)


def _connect(call: Call, url: URL) -> socket.socket:
    last_error = OSError("the name has no address")
    for family, kind, protocol, _, address in _addresses(call, url):
        try:
            with ExitStack() as on_error:
                sock = on_error.enter_context(socket.socket(family, kind, protocol))
                if call.request.is_stream:
                    # A duplicate, because starting TLS invalidates the original object.
                    call.interrupt_with(partial(_interrupt, sock.dup()))
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                sock.settimeout(min(call.patience(), CONNECT_SECONDS_MAX))
                sock.connect(address)
                on_error.pop_all()
                return sock
        except OSError as error:
            last_error = error
    raise last_error


def limit_wait(sock: socket.socket, call: Call) -> None:
    # Setting a timeout is a system call, which lets another thread take the interpreter.
    if (seconds := call.patience()) != sock.gettimeout():
        sock.settimeout(seconds)


class _Reader(RawIOBase):
    """Limits each read by the time that is left. A socket's timeout starts anew with every byte that arrives."""

    def __init__(self, sock: socket.socket, call: Call):
        self.sock, self.call = sock, call

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        limit_wait(self.sock, self.call)
        return self.sock.recv_into(buffer)

    def makefile(self, _mode: str) -> BufferedReader:
        """All that `HTTPResponse` needs from a socket."""
        return BufferedReader(self)


def open_response(sock: socket.socket, call: Call, method: str | None = None) -> HTTPResponse:
    return HTTPResponse(cast(socket.socket, _Reader(sock, call)), method=method)


def _tunnel(sock: socket.socket, call: Call, proxy: Proxy, url: URL) -> None:
    target = f"{url.host_subcomponent}:{url.port}"
    send_request(sock, "CONNECT", target, {"Host": target, **proxy.headers})
    with open_response(sock, call, "CONNECT") as response:
        response.begin()
        if not 200 <= response.status < 300:
            raise proxy_failure(response.status)


def send_request(
    sock: socket.socket, method: str, target: str, headers: dict[str, str], body: bytes | None = None
) -> None:
    """The target must be encoded, and the headers checked. http.client would check them again, and write twice."""
    lines = [f"{name}: {value}\r\n" for name, value in headers.items()]
    if body is not None:
        lines.append(f"Content-Length: {len(body)}\r\n")
    sock.sendall(f"{method} {target} HTTP/1.1\r\n{''.join(lines)}\r\n".encode() + (body or b""))


def open_socket(call: Call) -> socket.socket:
    """Connects to the call's frontend, with its proxy and TLS."""
    url, tls, proxy = call.frontend.address, call.frontend.tls, call.frontend.proxy
    sock = _connect(call, proxy.address if proxy else url)
    try:
        if proxy:
            if proxy.tls:
                sock.settimeout(min(call.patience(), CONNECT_SECONDS_MAX))
                sock = proxy.tls.wrap_socket(sock, server_hostname=_certified_name(proxy.address))
            sock.settimeout(call.patience())
            _tunnel(sock, call, proxy, url)
        if not tls:
            return sock
        sock.settimeout(min(call.patience(), CONNECT_SECONDS_MAX))
        if proxy and proxy.tls:
            # The ssl module cannot wrap a socket twice.
            return cast(socket.socket, SSLTransport(sock, tls, _certified_name(url)))
        return tls.wrap_socket(sock, server_hostname=_certified_name(url))
    except BaseException:
        sock.close()
        raise


def _certified_name(url: URL) -> str:
    return (url.raw_host or "").rstrip(".")
