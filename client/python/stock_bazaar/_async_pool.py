"""The connections of the asyncio client, and the settings that make aiohttp behave like the blocking one."""

import asyncio
import os
import ssl
import weakref
from collections.abc import AsyncGenerator
from contextlib import suppress

import aiohttp
from aiohttp.connector import Connection

from ._calls import CONNECT_SECONDS_MAX, IDLE_SECONDS_MAX, is_reusable_after
from ._frontend import Frontend

# Only with a cache do connections share a running lookup. It is short, because a restarted container can move.
ADDRESS_CACHE_SECONDS = 1


class _Connector(aiohttp.TCPConnector):
    def __init__(self, frontend: Frontend):
        super().__init__(
            ssl=frontend.tls or True,
            limit=0,
            keepalive_timeout=IDLE_SECONDS_MAX,
            ttl_dns_cache=ADDRESS_CACHE_SECONDS,
            # The default changes if aiodns is installed, and then has other errors and ignores nsswitch.conf.
            resolver=aiohttp.ThreadedResolver(),
        )
        self.proxy, self.process = frontend.proxy, os.getpid()

    def _get_ssl_context(self, req: aiohttp.ClientRequest) -> ssl.SSLContext | None:
        # aiohttp has no setting for this, and would check the proxy's certificate against the cluster's CA.
        is_to_proxy = req.proxy is None
        return self.proxy.tls if self.proxy and is_to_proxy else super()._get_ssl_context(req)

    def __del__(self, _warnings: object = None) -> None:
        """aiohttp would close the connections here. In a forked process, that also breaks them for the parent."""


class _Response(aiohttp.ClientResponse):
    async def start(self, connection: Connection) -> aiohttp.ClientResponse:
        protocol = connection.protocol
        await super().start(connection)
        if protocol is not None and not is_reusable_after(self.status):
            protocol.force_close()
            # After a short response, the connection is already back in the pool.
            if self.connection is None:
                protocol.close()
        return self

    def close(self) -> None:
        # A graceful close would keep the socket until a frontend that may be dead has read everything and ended TLS.
        if self.connection is not None and (transport := self.connection.transport):
            transport.abort()
        super().close()


async def _closing(connector: _Connector) -> AsyncGenerator[None, None]:
    """A loop finishes a started generator when it shuts down, or when nobody refers to the generator any more."""
    try:
        yield
    finally:
        if connector.process == os.getpid():
            # Without the wait of `close`, for which a loop that is shutting down has no time.
            connector._close(abort_ssl=True)


def _abandon(
    session: aiohttp.ClientSession, closing: AsyncGenerator[None, None], loop: asyncio.AbstractEventLoop
) -> None:
    # A detached session does not log that it was never closed.
    session.detach()
    # This loop may never run again to finish the generator.
    if not loop.is_running():
        with suppress(StopIteration):
            closing.aclose().send(None)


class Pool:
    """The connections of one event loop to one frontend. They close themselves if the client is never closed."""

    def __init__(self, frontend: Frontend):
        connector = _Connector(frontend)
        # No headers here: aiohttp would send them to the proxy too.
        self.session = aiohttp.ClientSession(
            connector=connector,
            response_class=_Response,
            cookie_jar=aiohttp.DummyCookieJar(),
            proxy=frontend.proxy.address if frontend.proxy else None,
            timeout=aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_SECONDS_MAX),
        )
        # Otherwise aiohttp repeats a read by itself, and that retry is not logged.
        self.session._retry_connection = False
        self.requests_in_flight = 0
        self._closing = _closing(connector)
        weakref.finalize(self, _abandon, self.session, self._closing, asyncio.get_running_loop())

    async def start(self) -> None:
        await anext(self._closing)

    async def close_if_unused(self) -> None:
        if not self.requests_in_flight and not self.session.closed:
            await self.session.close()
            await self._closing.aclose()
