"""Connections to the frontends, by the same rules as those of the command `bazaar`."""

import ipaddress
import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

import httpx

IDLE_CONNECTIONS_MAX = 64


class Frontend:
    """Lends each request a connection of its own, so threads share nothing, and open streams block no call."""

    def __init__(self, url: str, authority: str | None):
        self.url = _checked(url)
        self.has_responded = False
        self._authority = authority
        self._tls = ssl.create_default_context(cafile=authority)
        self._proxy = _proxy_for(httpx.URL(self.url))
        # By process id. If a forked process used its parent's connections, each could read the other's responses.
        # There is no lock, because a fork would copy it while another thread holds it.
        self._idle: dict[int, list[httpx.Client]] = {}

    def __reduce__(self) -> tuple[Any, ...]:
        return Frontend, (self.url, self._authority)

    def is_exposed(self) -> bool:
        """Whether requests could be read on the network: they have no TLS, and leave this machine."""
        url = httpx.URL(self.url)
        with suppress(ValueError):
            return url.scheme == "http" and not ipaddress.ip_address(url.host).is_loopback
        return url.scheme == "http" and url.host != "localhost"

    @contextmanager
    def connection(self) -> Iterator[httpx.Client]:
        idle = self._idle.get(os.getpid())
        if idle is None:
            idle = []
            self._idle = {os.getpid(): idle}
        try:
            client = idle.pop()
        except IndexError:
            client = httpx.Client(verify=self._tls, proxy=self._proxy, trust_env=False)
        try:
            yield client
        except BaseException:
            client.close()
            raise
        if len(idle) < IDLE_CONNECTIONS_MAX:
            idle.append(client)
        else:
            client.close()

    def close(self) -> None:
        for client in self._idle.pop(os.getpid(), []):
            client.close()


def _checked(url: str) -> str:
    with suppress(httpx.InvalidURL, TypeError):
        parsed = httpx.URL(url)
        has_extras = parsed.userinfo or parsed.query or parsed.fragment
        if parsed.scheme in ("http", "https") and parsed.host and (parsed.port or 0) < 2**16 and not has_extras:
            return url.rstrip("/")
    # Without the value, which may contain a password.
    raise ValueError("expected the URL of a frontend, such as http://127.0.0.1:8080, without a user name or a query")


def _proxy_for(url: httpx.URL) -> str | None:
    """Only requests with TLS use a proxy, and never those for this machine."""
    proxy = os.environ.get("HTTPS_PROXY") or os.environ.get("https_proxy")
    direct = os.environ.get("NO_PROXY") or os.environ.get("no_proxy") or ""
    patterns = ["localhost", "127.0.0.0/8", "::1", *direct.lower().replace(",", " ").split()]
    if not proxy or url.scheme != "https" or any(_matches(url.host, pattern) for pattern in patterns):
        return None
    with suppress(httpx.InvalidURL):
        return str(httpx.URL(proxy if "://" in proxy else f"http://{proxy}"))
    raise ValueError("HTTPS_PROXY is not a URL; special characters in its password must be percent-encoded")


def _matches(host: str, pattern: str) -> bool:
    try:
        return ipaddress.ip_address(host) in ipaddress.ip_network(pattern, strict=False)
    except ValueError:
        return pattern == "*" or f".{host}".endswith("." + pattern.lstrip("."))
