"""Connections to the frontends, by the same rules as the `bazaar` CLI."""

import asyncio
import ipaddress
import os
import socket
import ssl
from contextlib import suppress
from queue import SimpleQueue
from typing import Any, Generic, TypeVar

import httpx

CALLS_IN_FLIGHT_MAX = 64

Client = TypeVar("Client", httpx.Client, httpx.AsyncClient)


class Slots:
    """Limits the calls in flight. Each has a connection, so without a limit they could exhaust file descriptors.

    Each process and each event loop has its own slots. A forked process would otherwise wait for its parent's calls.
    """

    def __init__(self) -> None:
        self._of_processes: dict[int, SimpleQueue[None]] = {}
        self._of_loops: dict[asyncio.AbstractEventLoop, asyncio.Semaphore] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        return Slots, ()

    def of_process(self) -> SimpleQueue[None]:
        """The queue has an item for each free slot. Unlike a semaphore, it is safe in a signal handler."""
        if os.getpid() not in self._of_processes:
            free: SimpleQueue[None] = SimpleQueue()
            for _ in range(CALLS_IN_FLIGHT_MAX):
                free.put(None)
            self._of_processes.setdefault(os.getpid(), free)
        return self._of_processes[os.getpid()]

    def of_loop(self) -> asyncio.Semaphore:
        for loop in list(self._of_loops):
            if loop.is_closed():
                self._of_loops.pop(loop, None)
        return self._of_loops.setdefault(asyncio.get_running_loop(), asyncio.Semaphore(CALLS_IN_FLIGHT_MAX))


class Frontend(Generic[Client]):
    """Lends each request a connection of its own, so calls never wait for open streams.

    A connection is an httpx client. Creating one is cheap, because the certificates are loaded only once, here.
    """

    def __init__(self, url: str, ca: str | None, kind: type[Client]):
        self.url = _checked(url)
        self.has_responded = False
        self._ca = ca
        self._kind: type[Client] = kind
        self._tls = ssl.create_default_context(cafile=ca)
        self._proxy = _proxy_for(httpx.URL(self.url))
        # By process and event loop. If a forked process used its parent's connections, each could read the other's
        # responses. There is no lock, because a fork would copy it while another thread holds it.
        self._idle: dict[object, list[Client]] = {}
        # The sockets of open streams, each with the id of the process that reads it.
        self._streams: dict[socket.socket, int] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        return Frontend, (self.url, self._ca, self._kind)

    def is_exposed(self) -> bool:
        """Whether requests could be read on the network: they have no TLS, and leave this machine."""
        url = httpx.URL(self.url)
        with suppress(ValueError):
            return url.scheme == "http" and not ipaddress.ip_address(url.host).is_loopback
        return url.scheme == "http" and url.host != "localhost"

    def new_connection(self) -> Client:
        return self._kind(verify=self._tls, proxy=self._proxy, trust_env=False)

    def idle_connections(self, loop: object = None) -> list[Client]:
        """Those that this process can use in this event loop. The caller takes them out and puts them back."""
        owner = os.getpid(), loop
        idle = self._idle.get(owner)
        if idle is None:
            idle = []
            self._idle = {owner: idle}
        return idle

    def add_stream(self, connection: socket.socket) -> None:
        self._streams[connection] = os.getpid()

    def end_stream(self, connection: socket.socket) -> None:
        """Wakes whoever waits for data on this socket, in any thread. Closing a socket would not do that."""
        # Of two threads that end a stream at once, only one finds it here.
        if process := self._streams.pop(connection, None):
            with connection, suppress(OSError):
                # A shutdown in a forked process would also end the stream of its parent.
                if process == os.getpid():
                    connection.shutdown(socket.SHUT_RDWR)

    def end_streams(self) -> None:
        for connection in self._streams.copy():
            self.end_stream(connection)


def _checked(url: str) -> str:
    with suppress(httpx.InvalidURL, TypeError):
        parsed = httpx.URL(url)
        has_extras = parsed.userinfo or parsed.query or parsed.fragment
        if parsed.scheme in ("http", "https") and parsed.host and (parsed.port or 0) < 2**16 and not has_extras:
            return url.rstrip("/")
    # Without the value, which may contain a password.
    raise ValueError("expected a frontend URL, such as http://127.0.0.1:8080, without a user name or a query")


def _proxy_for(url: httpx.URL) -> httpx.Proxy | None:
    """Only requests with TLS use a proxy, and never those for this machine."""
    proxy = os.environ.get("HTTPS_PROXY") or os.environ.get("https_proxy")
    direct = os.environ.get("NO_PROXY") or os.environ.get("no_proxy") or ""
    patterns = ["localhost", "127.0.0.0/8", "::1", *direct.lower().replace(",", " ").split()]
    if not proxy or url.scheme != "https" or any(_matches(url.host, pattern) for pattern in patterns):
        return None
    with suppress(httpx.InvalidURL):
        address = httpx.URL(proxy if "://" in proxy else f"http://{proxy}")
        # Without a context, each connection to a proxy with TLS would load all certificates again.
        return httpx.Proxy(address, ssl_context=httpx.create_ssl_context() if address.scheme == "https" else None)
    raise ValueError("HTTPS_PROXY is not a URL; special characters in its password must be percent-encoded")


def _matches(host: str, pattern: str) -> bool:
    try:
        return ipaddress.ip_address(host) in ipaddress.ip_network(pattern, strict=False)
    except ValueError:
        return pattern == "*" or f".{host}".endswith("." + pattern.lstrip("."))
