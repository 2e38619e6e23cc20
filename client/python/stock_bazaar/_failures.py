"""Why an attempt has failed, what can cure that, and whether the request may have happened."""

import os
import socket
import ssl
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Literal

from ._frontend import Frontend
from ._json import decode
from .types import ApiError

TEMPORARY_STATUSES = (408, 429, 502, 503, 504)
DECIDED_STATUSES = (404, 409, 412, 422)


@dataclass
class Failure(Exception):
    """A failed attempt."""

    reason: str
    cure: Literal["time", "another frontend", "nothing"]
    may_have_happened: bool
    error: ApiError | None = None
    headers: dict[str, str] = field(default_factory=dict)


def response_failure(status: int, headers: dict[str, str], body: bytearray) -> Failure:
    is_temporary, is_refusal = status in TEMPORARY_STATUSES, 300 <= status < 500
    with suppress(ValueError, KeyError, TypeError):
        error = decode(body.decode())["error"]
        if kind := error["kind"]:
            cure: Literal["time", "nothing"] = "time" if is_temporary else "nothing"
            # These statuses come from the leader, so only the outcome says that nothing has happened.
            is_open = status in DECIDED_STATUSES and kind != "not_found" and error.get("outcome") != "not_applied"
            return Failure(error["message"], cure, is_open or not is_refusal, error, headers)
    reason = f"the response with status {status} is not from a frontend"
    return Failure(reason, "time" if is_temporary else "another frontend", not is_refusal)


def proxy_failure(status: int) -> Failure:
    reason = f"the proxy refused the connection with status {status}"
    is_refusal = 400 <= status < 500 and status not in TEMPORARY_STATUSES
    return Failure(reason, "another frontend" if is_refusal else "time", False)


def connect_failure(error: Exception, frontend: Frontend) -> Failure:
    """Nothing of the request was sent."""
    cause = _cause(error)
    reason = f"cannot connect{' through the proxy' if frontend.proxy else ''}: {_describe(cause)}"
    if type(cause) in (ssl.SSLError, ssl.SSLCertVerificationError) and "EOF" not in str(cause):
        return Failure(f"{reason}; check the URL and the CA", "another frontend", False)
    # A name that has worked can vanish for a moment, for example while its container restarts.
    if isinstance(cause, socket.gaierror) and cause.errno != socket.EAI_AGAIN and not frontend.has_responded:
        return Failure(f"{reason}; check the URL", "another frontend", False)
    return Failure(reason, "time", False)


def exchange_failure(error: Exception) -> Failure:
    """The request may have been sent."""
    cause = _cause(error)
    # With TLS 1.3, a client learns only after its handshake that the server has refused it.
    if isinstance(cause, ssl.SSLError) and "CERTIFICATE_REQUIRED" in str(cause):
        return Failure("the server requires a client certificate; check the URL", "another frontend", False)
    return Failure(f"no complete response: {_describe(cause)}", "time", True)


def _cause(error: Exception) -> Exception:
    """Finds the error of the operating system or of TLS that aiohttp has wrapped."""
    while isinstance(error.__cause__, OSError):
        error = error.__cause__
    return error


def _describe(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return "timed out"
    # The message of asyncio is only "Connect call failed".
    if isinstance(error, ConnectionError) and error.errno:
        return os.strerror(error.errno)
    return " ".join(str(error).split()) or type(error).__name__
