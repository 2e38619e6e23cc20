"""Sends, reads and sleeps with blocking calls. http.client parses the responses, and `_calls` makes all decisions."""

import os
import socket
import ssl
import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager, nullcontext, suppress
from http.client import HTTPException, HTTPResponse
from queue import Empty, SimpleQueue
from typing import Any

from urllib3.util import wait_for_read

from ._calls import CALLS_IN_FLIGHT_MAX, IDLE_SECONDS_MAX, Call, Request, Session, is_reusable_after
from ._failures import connect_failure, exchange_failure
from ._frontend import Frontend
from ._sockets import limit_wait, open_response, open_socket, send_request
from .response import ResponseInfo

CHUNK_BYTES_MAX = 1 << 18


class _Pool:
    """The slots and idle connections of one process. A lock would not be safe with forks and signal handlers."""

    def __init__(self, frontends: list[Frontend]):
        self.free_slots: SimpleQueue[None] = SimpleQueue()
        for _ in range(CALLS_IN_FLIGHT_MAX):
            self.free_slots.put(None)
        self.idle: dict[Frontend, list[tuple[socket.socket, float]]] = {frontend: [] for frontend in frontends}

    @contextmanager
    def slot(self, call: Call) -> Iterator[None]:
        try:
            self.free_slots.get(timeout=call.seconds_left())
        except Empty:
            raise call.no_slot_error() from None
        try:
            call.begin()
            yield
        finally:
            self.free_slots.put(None)

    def take(self, call: Call) -> socket.socket:
        with suppress(IndexError):
            # A stream needs a new connection, which `close` can interrupt.
            while not call.request.is_stream:
                sock, since = self.idle[call.frontend].pop()
                # An idle socket is readable if the other side has closed it.
                if time.monotonic() - since < IDLE_SECONDS_MAX and not wait_for_read(sock, 0):
                    return sock
                sock.close()
        try:
            return open_socket(call)
        except (OSError, HTTPException) as error:
            raise connect_failure(error, call.frontend) from None

    def close(self) -> None:
        for idle in self.idle.values():
            with suppress(IndexError):
                while True:
                    idle.pop()[0].close()


class Transport(Session[_Pool]):
    def send(self, request: Request) -> tuple[Any, ResponseInfo]:
        self.refuse_if_closed()
        [(body, info)] = self.run(request)
        return body, info

    def run(self, request: Request) -> Generator[tuple[Any, Any], None, None]:
        """Yields the cursors and events of a stream, or else the one result."""
        call, pool = Call(self, request), self._pool()
        with call.keeping_key(), nullcontext() if request.is_stream else pool.slot(call):
            while not call.is_over:
                with call.attempt():
                    yield from self._exchange(call, pool)
                    yield call.on_end()
                for seconds in call.pauses():
                    time.sleep(seconds)

    def close(self) -> None:
        self.end_calls()
        self._pool().close()

    def _pool(self) -> _Pool:
        process = os.getpid()
        return self.pools.get(process) or self.pools.setdefault(process, _Pool(self.frontends))

    def _exchange(self, call: Call, pool: _Pool) -> Iterator[tuple[str, Any]]:
        method, target, headers = call.http_request()
        sock, is_reusable = pool.take(call), False
        try:
            limit_wait(sock, call)
            # A server may refuse a request and hang up before it has read the body. Its response says why.
            with suppress(ConnectionError, ssl.SSLEOFError):
                send_request(sock, method, target, headers, call.request.body)
            with open_response(sock, call) as response:
                response.begin()
                # http.client skips no interim response but 100, and would give the final one to the next call.
                while response.status < 200:
                    response.headers = None  # type: ignore[assignment]
                    response.begin()
                call.on_head(response.status, response.headers.raw_items())
                while response.length != 0:
                    if not (chunk := response.read1(CHUNK_BYTES_MAX)):
                        break
                    yield from call.on_chunk(chunk)
                if response.length or (not call.received and _may_lack_headers(response)):
                    raise HTTPException("the connection was closed")
            is_reusable = not (response.will_close or call.request.is_stream) and is_reusable_after(response.status)
        except (OSError, HTTPException) as error:
            raise exchange_failure(error) from None
        finally:
            if is_reusable:
                pool.idle[call.frontend].append((sock, time.monotonic()))
            else:
                sock.close()
            if self.is_closed:
                pool.close()


def _may_lack_headers(response: HTTPResponse) -> bool:
    """http.client takes the end of a connection for the end of the headers. Complete ones say how the body ends."""
    is_framed = response.length is not None or response.chunked or "Connection" in response.headers
    return response.version == 11 and not is_framed
