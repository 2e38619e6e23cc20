"""Sends requests, and repeats those whose failure time can cure."""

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
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, Literal

import httpx

from ._connections import Frontend
from .errors import BazaarError, FeedReset, Rejected, UnknownOutcome
from .response import ResponseInfo
from .types import ApiError

log = logging.getLogger("stock_bazaar")

# A frontend itself retries for 10 seconds, and a stream sends something every 2.
SILENCE_SECONDS_MAX = 15
CONNECT_SECONDS_MAX = 2
PAUSE_SECONDS_MIN, PAUSE_SECONDS_MAX = 0.05, 1.0
TEMPORARY_STATUSES = (408, 429, 502, 503, 504)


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


@dataclass
class Failure(Exception):
    """One attempt has failed."""

    reason: str
    cure: Literal["time", "another frontend", "nothing"]
    may_have_happened: bool
    error: ApiError | None = None
    headers: dict[str, str] = field(default_factory=dict)


class Transport:
    def __init__(self, frontends: list[Frontend], token: str | None, retry_seconds: float):
        # A token from a file ends with a line end. The HTTP library would reject that, and quote the token.
        if token is not None and not re.fullmatch(r"[!-~]+", token.strip()):
            raise ValueError("the token is empty, or has characters that no token has")
        if not retry_seconds >= 0:
            raise ValueError(f"retry_seconds: expected 0 or more, got {retry_seconds!r}")
        self.frontends = frontends
        self.preferred = frontends[0]
        self.authorization = token and f"Bearer {token.strip()}"
        self.retry_seconds = retry_seconds

    def send(self, request: Request) -> tuple[Any, ResponseInfo]:
        """Returns the body, or None if a successful response has no JSON."""
        call = Call(self, request)
        while True:
            try:
                with call.attempt() as response:
                    text = b"".join(call.read(response))
                    has_json = response.status_code == 200 and request.accept == "application/json"
                    return _parse(text) if has_json else None, ResponseInfo(call.id, dict(response.headers))
            except Failure as failure:
                call.retry_or_raise(failure)

    def stream(self, request: Request) -> Generator[tuple[str, Any], None, None]:
        call = Call(self, request)
        while True:
            try:
                with call.attempt() as response:
                    process = os.getpid()
                    for event in _server_sent_events(call.read(response)):
                        if "id" in event:
                            request.query["after"] = event["id"]
                            if event["event"] == "reset":
                                raise FeedReset(event["id"], ResponseInfo(call.id, {}))
                            if event["event"] != "start":
                                yield event["id"], _parse_event(event["data"])
                        call.note_stream_works(has_news=event.get("event") != "start")
                        if os.getpid() != process:
                            break
                    raise Failure("the stream has ended", "time", False)
            except Failure as failure:
                call.retry_or_raise(failure)


class Call:
    """The attempts of one request. They share its id and its key."""

    def __init__(self, transport: Transport, request: Request):
        if request.timeout is not None and not request.timeout > 0:
            raise ValueError(f"timeout: expected more than 0 seconds, got {request.timeout!r}")
        self.transport, self.request = transport, request
        self.id = uuid.uuid4().hex
        self.frontend = transport.preferred
        self.failures: dict[Frontend, Failure] = {}
        self.may_have_happened = False
        self.pause = PAUSE_SECONDS_MIN
        self.deadline = time.monotonic() + (request.timeout or math.inf)
        self.retry_until = time.monotonic() + (request.timeout or transport.retry_seconds)

    def note_stream_works(self, has_news: bool) -> None:
        """The settings are right, so from now on the stream waits through any outage."""
        self.retry_until = math.inf
        self.failures.clear()
        if has_news:
            self.pause = PAUSE_SECONDS_MIN

    @contextmanager
    def attempt(self) -> Iterator[httpx.Response]:
        """Yields a successful response. Raises `Failure`, also if reading its body fails."""
        request, frontend = self.request, self.frontend
        headers = {**request.headers, "Authorization": self.transport.authorization, "X-Request-Id": self.id}
        left = max(self.deadline - time.monotonic(), 0.001)
        try:
            with (
                frontend.connection() as client,
                client.stream(
                    "GET" if request.key is None else "POST",
                    frontend.url + request.path,
                    params=_given(request.query),
                    headers=_given(headers),
                    content=request.body,
                    timeout=httpx.Timeout(min(left, SILENCE_SECONDS_MAX), connect=min(left, CONNECT_SECONDS_MAX)),
                ) as response,
            ):
                frontend.has_responded = True
                is_expected = response.headers.get("Content-Type", "").startswith(request.accept)
                if not (response.status_code == 304 or (response.status_code == 200 and is_expected)):
                    raise _response_failure(response, b"".join(self.read(response)))
                self.transport.preferred = frontend
                yield response
        except (httpx.RequestError, ssl.SSLError, json.JSONDecodeError, UnicodeDecodeError) as error:
            raise _connection_failure(error, frontend) from None

    def read(self, response: httpx.Response) -> Iterator[bytes]:
        for chunk in response.iter_bytes():
            # The library's timeouts begin anew with each chunk.
            if time.monotonic() > self.deadline:
                raise Failure("the timeout is over", "time", True)
            yield chunk

    def retry_or_raise(self, failure: Failure) -> None:
        """Chooses the frontend for the next attempt and waits, or ends the call with its error."""
        self.failures[self.frontend] = failure
        self.may_have_happened |= failure.may_have_happened
        frontends = self.transport.frontends
        start = frontends.index(self.frontend) + 1
        in_turn = frontends[start:] + frontends[:start]
        untried = [frontend for frontend in in_turn if frontend not in self.failures]
        hopeful = untried or [frontend for frontend in in_turn if self.failures[frontend].cure == "time"]
        pause = random.uniform(self.pause / 2, self.pause)
        if not untried and failure.headers.get("retry-after", "").isdigit():
            pause += int(failure.headers["retry-after"])
        then = time.monotonic() + pause
        # Also if this call gives up: with short timeouts, no call would otherwise get past a silent frontend.
        if failure.cure != "nothing":
            self.transport.preferred = in_turn[0]
        if (
            failure.cure == "nothing"
            or not hopeful
            or then > self.deadline
            or (then > self.retry_until and not untried)
        ):
            raise self._error(failure) from None
        log.warning("%s%s: %s; retrying (request %s)", self.frontend.url, self.request.path, failure.reason, self.id)
        self.frontend = hopeful[0]
        time.sleep(pause)
        self.pause = min(2 * self.pause, PAUSE_SECONDS_MAX)

    def _error(self, failure: Failure) -> BazaarError:
        key, error, info = self.request.key, failure.error, ResponseInfo(self.id, failure.headers)
        reason = failure.reason if error else f"{self.frontend.url}: {failure.reason}"
        # A reused key is a mistake of the caller, whose other request may well have succeeded.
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
            return Failure(error["message"], cure, not is_refusal, error, dict(response.headers))
    reason = f"the response with status {status} is not from a frontend"
    return Failure(reason, "time" if is_temporary else "another frontend", not is_refusal)


def _connection_failure(error: Exception, frontend: Frontend) -> Failure:
    reason = f"{type(error).__name__}: {error}"
    if isinstance(error, httpx.LocalProtocolError):
        # Its message would quote the header.
        return Failure("a header has invalid characters", "nothing", False)
    if isinstance(error, httpx.ProxyError):
        return Failure(reason, "another frontend" if str(error).startswith("4") else "time", False)
    if not isinstance(error, (httpx.ConnectError, httpx.ConnectTimeout)):
        return Failure(reason, "time", True)
    cause: BaseException | None = error
    while cause and not isinstance(cause, OSError):
        cause = cause.__cause__ or cause.__context__
    if type(cause) in (ssl.SSLError, ssl.SSLCertVerificationError) and "EOF" not in str(cause):
        return Failure(f"{reason}; check the URL and the authority", "another frontend", False)
    # A name that has worked can vanish for a moment, for example while its container restarts.
    if isinstance(cause, socket.gaierror) and cause.errno != socket.EAI_AGAIN and not frontend.has_responded:
        return Failure(f"{reason}; check the URL", "another frontend", False)
    return Failure(reason, "time", False)


def _parse(text: str | bytes) -> Any:
    return json.loads(text, parse_float=Decimal)


def _parse_event(text: str) -> Any:
    try:
        return _parse(text)
    except ValueError:
        raise Failure("an event is not JSON", "nothing", False) from None


def _given(fields: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def _server_sent_events(chunks: Iterator[bytes]) -> Iterator[dict[str, str]]:
    """Only an empty line ends an event, so a broken connection cannot yield half of one."""
    rest = b""
    for chunk in chunks:
        *events, rest = (rest + chunk).split(b"\n\n")
        for event in events:
            lines = (line.partition(":") for line in event.decode().split("\n"))
            yield {name: value.strip() for name, _, value in lines}
