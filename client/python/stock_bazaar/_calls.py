"""What a call sends, what the response means, and whether, where and when the call tries again.

This module never sends, reads or sleeps. `_transport` does that, and reports here what it has received. So `Bazaar` and
`AsyncBazaar` make the same decisions.
"""

import json
import logging
import math
import os
import random
import re
import socket
import ssl
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, Generic, Literal

import httpx

from ._connections import CALLS_IN_FLIGHT_MAX, Client, Frontend, Slots
from .errors import BazaarError, FeedReset, Rejected, UnknownOutcome
from .response import ResponseInfo
from .types import ApiError

log = logging.getLogger("stock_bazaar")

# A frontend itself retries for 10 seconds, and a stream sends something every 2.
SILENCE_SECONDS_MAX = 15
CONNECT_SECONDS_MAX = 2
PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 0.05, 1.0
# A pause checks this often whether the client was closed. Waiting for an event would need a lock, which is not safe with
# forks and signal handlers.
PAUSE_STEP_SECONDS = 0.05
TEMPORARY_STATUSES = (408, 429, 502, 503, 504)
DECIDED_STATUSES = (404, 409, 412, 422)


@dataclass
class Request:
    """Values of `query` and `headers` that are None are left out. A request with a `key` is a change."""

    path: str
    query: dict[str, Any] = field(default_factory=dict)
    headers: dict[str, str | None] = field(default_factory=dict)
    timeout: float | None = None
    key: str | None = None
    body: str | None = None
    accept: str = "application/json"

    @property
    def is_stream(self) -> bool:
        return self.accept == "text/event-stream"


@dataclass
class Failure(Exception):
    """A failed attempt."""

    reason: str
    cure: Literal["time", "another frontend", "nothing"]
    may_have_happened: bool
    error: ApiError | None = None
    headers: dict[str, str] = field(default_factory=dict)


class Session(Generic[Client]):
    """What the calls of one client share."""

    connection_kind: type[Client]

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
        self.frontends: list[Frontend[Client]] = [Frontend(url, path, self.connection_kind) for url in urls]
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
        self.preferred: Frontend[Client] = self.frontends[0]
        self.authorization = token and f"Bearer {token.strip()}"
        self.retry_seconds = retry_seconds
        self.slots = Slots()
        self.is_closed = False
        # httpx imports most of its code for its first client. During a call, that would stall the event loop.
        self.preferred.new_connection()

    def refuse_if_closed(self) -> None:
        if self.is_closed:
            raise BazaarError("the client is closed; create a new one", ResponseInfo(uuid.uuid4().hex, {}))

    def end_calls(self) -> None:
        """Streams end now. Other calls still get the response that they wait for, which spares an unknown outcome."""
        self.is_closed = True
        for frontend in self.frontends:
            frontend.end_streams()


class Call(Generic[Client]):
    """The attempts of one request. They share its id and its key.

    Until the call `is_over`, a transport makes an `attempt` and sleeps through the `pauses`. In an attempt, it sends
    `http_request()` to `frontend`, and passes the response to `on_head`, `on_chunk` and `on_end`.
    """

    def __init__(self, session: Session[Client], request: Request):
        if request.timeout is not None and not request.timeout > 0:
            raise ValueError(f"timeout: expected more than 0 seconds, got {request.timeout!r}")
        self.session: Session[Client] = session
        self.request = request
        self.id = uuid.uuid4().hex
        self.frontend: Frontend[Client] = session.preferred
        self.failures: dict[Frontend[Client], Failure] = {}
        self.may_have_happened = False
        self.has_succeeded = False
        self.pause = PAUSE_SECONDS_MIN
        self.next_attempt_at = 0.0
        self.deadline = time.monotonic() + (request.timeout or math.inf)
        self.retry_until = time.monotonic() + (request.timeout or session.retry_seconds)
        self.stream_socket: socket.socket | None = None

    @property
    def is_over(self) -> bool:
        return self.has_succeeded or (self.request.is_stream and self.session.is_closed)

    def seconds_left(self) -> float | None:
        """None if the call has no timeout."""
        return None if self.deadline == math.inf else max(self.deadline - time.monotonic(), 0)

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
        except (httpx.RequestError, ssl.SSLError, json.JSONDecodeError, UnicodeDecodeError) as error:
            self._retry_or_raise(_connection_failure(error, frontend))
        except BaseException:
            # The call was cancelled. If callers always give up before we do, none would get past a silent frontend.
            if not self.request.is_stream and self.session.preferred is frontend:
                frontends = self.session.frontends
                self.session.preferred = frontends[(frontends.index(frontend) + 1) % len(frontends)]
            raise
        finally:
            if self.stream_socket:
                frontend.end_stream(self.stream_socket)

    def pauses(self) -> Iterator[float]:
        """The seconds to sleep before the next attempt."""
        while not self.session.is_closed and (left := self.next_attempt_at - time.monotonic()) > 0:
            yield min(left, PAUSE_STEP_SECONDS)

    def take_connection(self, idle: list[Client]) -> Client:
        # A stream needs a new connection, because `on_trace` can only see a socket when it connects.
        if not self.request.is_stream:
            with suppress(IndexError):
                return idle.pop()
        return self.frontend.new_connection()

    def keep_connection(self, client: Client, idle: list[Client]) -> bool:
        """Puts a connection back for later calls. If this returns False, the caller closes it."""
        is_kept = self.has_succeeded and not self.session.is_closed
        if is_kept:
            idle.append(client)
        return is_kept

    def http_request(self, client: Client, trace: object) -> httpx.Request:
        """For a stream, httpx calls `trace` at each step of the request, and that must call `on_trace`."""
        request = self.request
        headers = {**request.headers, "Authorization": self.session.authorization, "X-Request-Id": self.id}
        left = max(self.deadline - time.monotonic(), 0.001)
        return client.build_request(
            "GET" if request.key is None else "POST",
            self.frontend.url + request.path,
            params=_given(request.query),
            headers=_given(headers),
            content=request.body,
            timeout=httpx.Timeout(min(left, SILENCE_SECONDS_MAX), connect=min(left, CONNECT_SECONDS_MAX)),
            extensions={"trace": trace} if request.is_stream else {},
        )

    def on_trace(self, step: str, details: dict[str, Any]) -> None:
        """Registers the socket of a stream as soon as it connects, so that `close` can interrupt every later step."""
        if step.endswith(".connect_tcp.complete"):
            # A duplicate, because starting TLS invalidates the original object.
            self.stream_socket = details["return_value"].get_extra_info("socket").dup()
            self.frontend.add_stream(self.stream_socket)
            # The client was closed while this stream was connecting.
            if self.session.is_closed:
                self.frontend.end_streams()

    def on_head(self, response: httpx.Response) -> None:
        self.response, self.received, self.process = response, bytearray(), os.getpid()
        self.frontend.has_responded = True
        is_expected = response.headers.get("Content-Type", "").startswith(self.request.accept)
        self.is_accepted = response.status_code == 304 or (response.status_code == 200 and is_expected)
        if self.is_accepted:
            self.session.preferred = self.frontend

    def on_chunk(self, chunk: bytes) -> Iterator[tuple[str, Any]]:
        """Yields the cursors and events of a stream. Any other body is kept for `on_end`."""
        # The library's timeouts restart with each chunk.
        if time.monotonic() > self.deadline:
            raise Failure("the timeout expired", "time", True)
        self.received += chunk
        if not (self.request.is_stream and self.is_accepted):
            return
        # Only an empty line ends an event, so a broken connection cannot yield half of one.
        *events, self.received = self.received.split(b"\n\n")
        for event in map(_event_fields, events):
            if "id" in event and not self.is_over:
                self.request.query["after"] = event["id"]
                if event["event"] == "reset":
                    raise FeedReset(event["id"], ResponseInfo(self.id, {}))
                if event["event"] != "start":
                    yield event["id"], _parse_event(event["data"])
            # The settings are right, so from now on the stream waits through any outage.
            self.retry_until = math.inf
            self.failures.clear()
            if event.get("event") != "start":
                self.pause = PAUSE_SECONDS_MIN
            # A forked process must not read from the connection of its parent.
            if self.is_over or os.getpid() != self.process:
                raise Failure("the stream ended", "time", False)

    def on_end(self) -> tuple[Any, ResponseInfo]:
        """Returns the body, or None if a successful response has no JSON."""
        if not self.is_accepted:
            raise _response_failure(self.response, bytes(self.received))
        if self.request.is_stream:
            raise Failure("the stream ended", "time", False)
        has_json = self.response.status_code == 200 and self.request.accept == "application/json"
        body = _parse(bytes(self.received)) if has_json else None
        self.has_succeeded = True
        return body, ResponseInfo(self.id, dict(self.response.headers))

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


def _response_failure(response: httpx.Response, body: bytes) -> Failure:
    status = response.status_code
    is_temporary, is_refusal = status in TEMPORARY_STATUSES, 300 <= status < 500
    with suppress(ValueError, KeyError, TypeError):
        error = _parse(body)["error"]
        if error["kind"]:
            cure: Literal["time", "nothing"] = "time" if is_temporary else "nothing"
            # These statuses come from the leader, so only the outcome says that nothing has happened.
            is_open = status in DECIDED_STATUSES and error["kind"] != "not_found" and error.get("outcome") != "not_applied"
            return Failure(error["message"], cure, is_open or not is_refusal, error, dict(response.headers))
    reason = f"the response with status {status} is not from a frontend"
    return Failure(reason, "time" if is_temporary else "another frontend", not is_refusal)


def _connection_failure(error: Exception, frontend: Frontend[Any]) -> Failure:
    cause = _system_error(error)
    # With asyncio, the library's message is often empty or vague, such as "All connection attempts failed".
    if isinstance(cause, ConnectionError) and cause.errno:
        reason = f"{type(error).__name__}: {os.strerror(cause.errno)}"
    else:
        reason = f"{type(error).__name__}: {str(error) or 'no response'}"
    if isinstance(error, httpx.LocalProtocolError):
        # Its message would quote the header.
        return Failure("a header has invalid characters", "nothing", False)
    if isinstance(error, httpx.ProxyError):
        return Failure(reason, "another frontend" if str(error).startswith("4") else "time", False)
    if not isinstance(error, (httpx.ConnectError, httpx.ConnectTimeout)):
        return Failure(reason, "time", True)
    if type(cause) in (ssl.SSLError, ssl.SSLCertVerificationError) and "EOF" not in str(cause):
        return Failure(f"{reason}; check the URL and the CA", "another frontend", False)
    # A name that has worked can vanish for a moment, for example while its container restarts.
    if isinstance(cause, socket.gaierror) and cause.errno != socket.EAI_AGAIN and not frontend.has_responded:
        return Failure(f"{reason}; check the URL", "another frontend", False)
    return Failure(reason, "time", False)


def _system_error(error: BaseException | None) -> BaseException | None:
    """Finds the error of the operating system or of TLS that the libraries have wrapped."""
    while error and not (isinstance(error, OSError) and error.errno):
        # There is a group if a name has several addresses.
        error = error.exceptions[0] if isinstance(error, ExceptionGroup) else error.__cause__ or error.__context__
    return error


def _parse(text: str | bytes) -> Any:
    return json.loads(text, parse_float=Decimal)


def _parse_event(text: str) -> Any:
    try:
        return _parse(text)
    except ValueError:
        raise Failure("an event is not JSON", "nothing", False) from None


def _given(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def _event_fields(event: bytearray) -> dict[str, str]:
    lines = (line.partition(":") for line in event.decode().split("\n"))
    return {name: value.strip() for name, _, value in lines}
