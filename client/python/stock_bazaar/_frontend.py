"""How to reach a frontend, by the same rules as the `bazaar` CLI."""

import base64
import ipaddress
import os
import re
import ssl
from contextlib import suppress
from typing import Any

from yarl import URL


class Proxy:
    def __init__(self, url: URL):
        self.address = url.origin()
        # The cluster's CA says nothing about a proxy.
        self.tls = ssl.create_default_context() if url.scheme == "https" else None
        self.headers: dict[str, str] = {}
        if url.user or url.password:
            credentials = base64.b64encode(f"{url.user or ''}:{url.password or ''}".encode()).decode()
            self.headers["Proxy-Authorization"] = f"Basic {credentials}"


class Frontend:
    """Loads the certificates once, for all connections."""

    def __init__(self, url: str, ca: str | None):
        address = _parsed(url)
        if not address or address.user or address.password or address.query_string or address.fragment:
            # Without the value, which may contain a password.
            raise ValueError("expected a frontend URL, such as http://127.0.0.1:8080, without a user name or a query")
        self.url = url.rstrip("/")
        self.address = address.origin()
        self.host = address.host_port_subcomponent or ""
        self.prefix = address.raw_path.rstrip("/")
        self.tls = ssl.create_default_context(cafile=ca) if address.scheme == "https" else None
        self.proxy = _proxy_for(address)
        self.has_responded = False
        self._ca = ca

    def __reduce__(self) -> tuple[Any, ...]:
        return Frontend, (self.url, self._ca)

    def is_exposed(self) -> bool:
        """Whether requests could be read on the network: they have no TLS, and leave this machine."""
        with suppress(ValueError):
            return not self.tls and not ipaddress.ip_address(self.address.host or "").is_loopback
        return not self.tls and self.address.host != "localhost"


def _parsed(url: str) -> URL | None:
    with suppress(ValueError, TypeError):
        parsed = URL(url)
        # A name lookup encodes the host like this, which fails for an empty or long label.
        host = (parsed.raw_host or "").encode("idna")
        if parsed.scheme in ("http", "https") and parsed.port and re.fullmatch(rb"[\w.:%-]+", host):
            return parsed
    return None


def _proxy_for(url: URL) -> Proxy | None:
    """Only requests with TLS use a proxy, and never those for this machine."""
    proxy = os.environ.get("HTTPS_PROXY") or os.environ.get("https_proxy")
    direct = os.environ.get("NO_PROXY") or os.environ.get("no_proxy") or ""
    patterns = ["localhost", "127.0.0.0/8", "::1", *direct.lower().replace(",", " ").split()]
    if not proxy or url.scheme != "https" or any(_matches(url.host or "", pattern) for pattern in patterns):
        return None
    if address := _parsed(proxy if "://" in proxy else f"http://{proxy}"):
        return Proxy(address)
    raise ValueError(
        "HTTPS_PROXY is not an http:// or https:// URL; special characters in its password must be percent-encoded"
    )


def _matches(host: str, pattern: str) -> bool:
    try:
        return ipaddress.ip_address(host) in ipaddress.ip_network(pattern, strict=False)
    except ValueError:
        return pattern == "*" or f".{host}".endswith("." + pattern.lstrip("."))
