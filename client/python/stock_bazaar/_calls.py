"""What a call sends, what the response means, and whether, where and when the call tries again.

This module never sends, reads or sleeps. The two transports do that, and report here what they have received. So
`Bazaar` and `AsyncBazaar` make the same decisions.
"""

import logging
import math
import os
import random
import re
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar
from urllib.parse import urlencode

from ._failures import TEMPORARY_STATUSES, Failure, exchange_failure, response_failure
from ._frontend import Frontend
from ._json import decode
from .errors import BazaarError, FeedReset, Rejected, UnknownOutcome
from .response import ResponseInfo

log = logging.getLogger("stock_bazaar")

# Each call has a connection, so without a limit they could exhaust file descriptors.
CALLS_IN_FLIGHT_MAX = 64
# A frontend itself retries for 10 seconds, and a stream sends something every 2.
SILENCE_SECONDS_MAX = 15
CONNECT_SECONDS_MAX = 2
# A firewall can forget an idle connection without telling either side.
IDLE_SECONDS_MAX = 5
PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 0.05, 1.0
# A pause checks this often whether the client was closed. Waiting for an event would need a lock, which is not safe with
# forks and signal handlers.
PAUSE_STEP_SECONDS = 0.05

Pool = TypeVar("Pool")


@dataclass
class Request:
    """Values of `query` and `headers` that are None are left out. A request with a `key` is a change."""

    path: str
    query: dict[str, Any] = field(default_factory=dict)
    headers: dict[str, str | None] = field(default_factory=dict)
    timeout: float | None = None
    key: str | None = None
    body: bytes | None = None
    accept: str = "application/json"
    is_stream: bool = False


def is_reusable_after(status: int) -> bool:
    """Behind a load balancer, a retry can reach another frontend only on another connection."""
    return status not in TEMPORARY_STATUSES


class Session(Generic[Pool]):
    """What the calls of one client share."""

    def __init__(
        self,
        urls: tuple[str, ...],
        token: str | None,
        ca: str | os.PathLike[str] | None,
        retry_seconds: float,
        token_over_http: bool,
    ):
        if not urls:
            raise ValueError("expected frontend URLs, such as http://127.0.0.1:8080")
        if ca is not None and not os.path.isfile(ca):
            raise ValueError("ca: expected the path of an existing file, such as certs/ca.pem")
        path = None if ca is None else os.path.abspath(ca)
        self.frontends = [Frontend(url, path) for url in urls]
        for frontend in self.frontends:
            if token is not None and token_over_http is not True and frontend.is_exposed():
                raise ValueError(
                    f"refusing to send the token unencrypted to {frontend.url}; use https, or token_over_http=True"
                )
        # A token from a file ends with a newline. The HTTP library would reject that, and quote the token.
        if token is not None and not re.fullmatch(r"[!-~]+", token.strip()):
            raise ValueError("the token is empty or has invalid characters")
        if not retry_seconds >= 0:
            raise ValueError(f"retry_seconds: expected 0 or more, got {retry_seconds!r}")
        self.preferred = self.frontends[0]
        self.authorization = token and f"Bearer {token.strip()}"
        self.retry_seconds = retry_seconds
        self.is_closed = False
        # Each process and each event loop has its own slots and connections. A forked process would otherwise wait for
        # its parent's calls, and read their responses.
        self.pools: dict[object, Pool] = {}
        # For each open stream, the process that reads it and a function that wakes its reader.
        self.interrupts: dict[Call, tuple[int, Callable[[], None]]] = {}

    def __getstate__(self) -> dict[str, Any]:
        return {**self.__dict__, "pools": {}, "interrupts": {}}

    def refuse_if_closed(self) -> None:
        if self.is_closed:
            raise BazaarError("the client is closed; create a new one", ResponseInfo(os.urandom(16).hex(), {}))

    def end_calls(self) -> None:
        """Streams end now. Other calls still get the response that they wait for, which spares an unknown outcome."""
        self.is_closed = True
        for call in self.interrupts.copy():
            call.interrupt()


class Call:
    """The attempts of one request. They share its id and its key.

    Until the call `is_over`, a transport makes an `attempt` and sleeps through the `pauses`. In an attempt, it sends
    `http_request()` to `frontend`, and passes the response to `on_head`, `on_chunk` and `on_end`.
    """

    def __init__(self, session: Session[Any], request: Request):
        if request.timeout is not None and not request.timeout > 0:
            raise ValueError(f"timeout: expected more than 0 seconds, got {request.timeout!r}")
        self.session = session
        self.request = request
        self.id = os.urandom(16).hex()
        self.frontend = session.preferred
        self.failures: dict[Frontend, Failure] = {}
        self.may_have_happened = False
        self.has_succeeded = False
        self.pause = PAUSE_SECONDS_MIN
        self.next_attempt_at = 0.0
        self.deadline = time.monotonic() + (request.timeout or math.inf)
        self.retry_until = time.monotonic() + (request.timeout or session.retry_seconds)

    @property
    def is_over(self) -> bool:
        return self.has_succeeded or (self.request.is_stream and self.session.is_closed)

    def seconds_left(self) -> float | None:
        """None if the call has no timeout."""
        return None if self.deadline == math.inf else max(self.deadline - time.monotonic(), 0)

    def patience(self) -> float:
        """The seconds that the next step of an attempt may take. Fails the attempt if it must not take another."""
        left = self.deadline - time.monotonic()
        if left <= 0:
            raise Failure("the timeout expired", "time", True)
        if self.is_over:
            raise Failure("the stream ended", "time", False)
        return min(left, SILENCE_SECONDS_MAX)

    def begin(self) -> None:
        """Chooses the frontend. Other calls may have abandoned one while this call waited for its slot."""
        self.frontend = self.session.preferred

    def no_slot_error(self) -> BazaarError:
        reason = f"the timeout expired, and {CALLS_IN_FLIGHT_MAX} other calls are still in flight"
        return self._error(Failure(reason, "time", False))

    @contextmanager
    def keeping_key(self) -> Iterator[None]:
        """Adds the key to an exception that interrupts a change, such as `KeyboardInterrupt` or `CancelledError`.

        The exception must keep its type, or it would no longer cancel anything. Often nobody prints it, so log it too.
        """
        try:
            yield
        except BaseException as error:
            if self.request.key is not None and not isinstance(error, BazaarError):
                unknown = UnknownOutcome(self.request.key, "the call was interrupted", ResponseInfo(self.id, {}))
                unknown.__cause__, error.__cause__ = error.__cause__, unknown
                log.warning("%s%s: %s", self.frontend.url, self.request.path, unknown)
            raise

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """If the attempt fails, this plans the next one, or ends the call with its error."""
        if self.session.is_closed and not self.request.is_stream:
            raise self._error(Failure("the client was closed", "time", False))
        frontend = self.frontend
        try:
            yield
        except Failure as failure:
            self._retry_or_raise(failure)
        except BaseException:
            # The call was cancelled. If callers always give up before we do, none would get past a silent frontend.
            if not self.request.is_stream and self.session.preferred is frontend:
                frontends = self.session.frontends
                self.session.preferred = frontends[(frontends.index(frontend) + 1) % len(frontends)]
            raise
        finally:
            if self.request.is_stream:
                self.interrupt()

    def pauses(self) -> Iterator[float]:
        """The seconds to sleep before the next attempt."""
        while not self.session.is_closed and (left := self.next_attempt_at - time.monotonic()) > 0:
            yield min(left, PAUSE_STEP_SECONDS)

    def interrupt_with(self, interrupt: Callable[[], None]) -> None:
        """Says how `close` can wake this stream from any thread. That runs once, at the latest after the attempt."""
        self.interrupt()
        self.session.interrupts[self] = os.getpid(), interrupt
        if self.session.is_closed:
            self.interrupt()

    def interrupt(self) -> None:
        # Of two threads that end a stream at once, only one finds it here.
        process, interrupt = self.session.interrupts.pop(self, (None, None))
        # A forked process would also end the stream of its parent.
        if interrupt and process == os.getpid():
            interrupt()

    def http_request(self) -> tuple[str, str, dict[str, str]]:
        """The method, the encoded path with its query, and the headers."""
        request, frontend = self.request, self.frontend
        headers = {"Host": frontend.host, "User-Agent": "stock-bazaar-python", "Accept-Encoding": "identity"}
        for name, value in request.headers.items():
            if value is not None:
                # A line break would start another header. The message must not quote the value.
                if not (str.isascii(value) and value.isprintable()):
                    raise Failure("a header has invalid characters", "nothing", False)
                headers[name] = value
        headers["X-Request-Id"] = self.id
        if self.session.authorization:
            headers["Authorization"] = self.session.authorization
        target = frontend.prefix + request.path
        if query := [item for item in request.query.items() if item[1] is not None]:
            target += "?" + urlencode(query)
        return "GET" if request.key is None else "POST", target, headers

    def on_head(self, status: int, headers: Iterable[tuple[str, str]]) -> None:
        self.status, self.headers = status, {name.lower(): value for name, value in headers}
        self.received = bytearray()
        self.frontend.has_responded = True
        is_expected = self.headers.get("content-type", "").startswith(self.request.accept)
        self.is_accepted = status == 304 or (status == 200 and is_expected)
        if self.is_accepted:
            self.session.preferred = self.frontend

    def on_chunk(self, chunk: bytes) -> Iterable[tuple[str, Any]]:
        """Returns the cursors and events of a stream. Any other body is kept for `on_end`."""
        self.received += chunk
        return self._events() if self.request.is_stream and self.is_accepted else ()

    def _events(self) -> Iterator[tuple[str, Any]]:
        # Only an empty line ends an event, so a broken connection cannot yield half of one.
        complete, end, self.received = self.received.rpartition(b"\n\n")
        if not end:
            return
        try:
            events = complete.decode().split("\n\n")
        except UnicodeDecodeError as error:
            raise exchange_failure(error) from None
        # The settings are right, so from now on the stream waits through any outage.
        self.retry_until = math.inf
        self.failures.clear()
        session, query, process = self.session, self.request.query, os.getpid()
        for event in events:
            fields = {}
            for line in event.split("\n"):
                name, _, value = line.partition(":")
                fields[name] = value.strip()
            kind = fields.get("event")
            if kind != "start":
                self.pause = PAUSE_SECONDS_MIN
            if "id" in fields and not session.is_closed:
                cursor = query["after"] = fields["id"]
                if kind == "reset":
                    raise FeedReset(cursor, ResponseInfo(self.id, {}))
                if kind != "start":
                    try:
                        data = decode(fields["data"])
                    except ValueError:
                        raise Failure("an event is not JSON", "nothing", False) from None
                    yield cursor, data
            # A forked process must not read from the connection of its parent.
            if session.is_closed or os.getpid() != process:
                raise Failure("the stream ended", "time", False)

    def on_end(self) -> tuple[Any, ResponseInfo]:
        """Returns the body, or None if a successful response has no JSON."""
        if not self.is_accepted:
            raise response_failure(self.status, self.headers, self.received)
        if self.request.is_stream:
            raise Failure("the stream ended", "time", False)
        has_json = self.status == 200 and self.request.accept == "application/json"
        try:
            body = decode(self.received.decode()) if has_json else None
        except ValueError as error:
            raise exchange_failure(error) from None
        self.has_succeeded = True
        return body, ResponseInfo(self.id, self.headers)

    def _retry_or_raise(self, failure: Failure) -> None:
        # Closing the client breaks the connection of a stream, and that is not an error.
        if self.is_over:
            return
        self.failures[self.frontend] = failure
        self.may_have_happened |= failure.may_have_happened
        frontends = self.session.frontends
        start = frontends.index(self.frontend) + 1
        in_turn = frontends[start:] + frontends[:start]
        untried = [frontend for frontend in in_turn if frontend not in self.failures]
        hopeful = untried or [frontend for frontend in in_turn if self.failures[frontend].cure == "time"]
        pause = random.uniform(self.pause / 2, self.pause)
        if not untried and failure.headers.get("retry-after", "").isdigit():
            pause += int(failure.headers["retry-after"])
        then = time.monotonic() + pause
        # Even if this call gives up: with short timeouts, no call would otherwise get past a silent frontend.
        if failure.cure != "nothing":
            self.session.preferred = in_turn[0]
        if (
            failure.cure == "nothing"
            or self.session.is_closed
            or not hopeful
            or then > self.deadline
            or (then > self.retry_until and not untried)
        ):
            raise self._error(failure) from None
        log.warning("%s%s: %s; retrying (request %s)", self.frontend.url, self.request.path, failure.reason, self.id)
        self.frontend, self.next_attempt_at = hopeful[0], then
        self.pause = min(2 * self.pause, PAUSE_SECONDS_MAX)

    def _error(self, failure: Failure) -> BazaarError:
        key, error, info = self.request.key, failure.error, ResponseInfo(self.id, failure.headers)
        reason = f"{self.frontend.url}: {failure.reason}"
        # A reused key is a bug in the caller, whose other request may well have succeeded.
        if key is None or (error and error["kind"] == "key_reused"):
            return BazaarError(reason, info, error)
        if error and error.get("outcome") == "not_applied" and failure.cure == "nothing":
            return Rejected(reason, info, error)
        # A refusal says nothing about earlier attempts: a token can be revoked after one that has succeeded.
        if self.may_have_happened or failure.cure == "time":
            return UnknownOutcome(key, reason, info, error)
        return BazaarError(reason, info, error)
