"""Sends, reads and sleeps with asyncio, through aiohttp. `_calls` makes all decisions."""

import asyncio
import os
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Any

import aiohttp
from aiohttp.http import HttpProcessingError
from yarl import URL

from ._async_pool import Pool
from ._calls import CALLS_IN_FLIGHT_MAX, Call, Request, Session
from ._failures import connect_failure, exchange_failure, proxy_failure
from ._frontend import Frontend
from .response import ResponseInfo

NETWORK_ERRORS = (aiohttp.ClientError, HttpProcessingError, OSError)


class _Pools:
    """The slots and connections of one event loop in one process."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.free_slots = asyncio.Semaphore(CALLS_IN_FLIGHT_MAX)
        self.of_frontends: dict[Frontend, Pool] = {}

    async def take_slot(self, call: Call) -> None:
        if self.free_slots.locked():
            try:
                async with asyncio.timeout(call.seconds_left()):
                    await self.free_slots.acquire()
            except TimeoutError:
                raise call.no_slot_error() from None
        else:
            await self.free_slots.acquire()
        call.begin()

    async def pool_for(self, call: Call) -> Pool:
        """A stream has its own, so that one which nobody reads does not keep the other connections open."""
        pools = {} if call.request.is_stream else self.of_frontends
        pool = pools.get(call.frontend)
        if pool is None or pool.session.closed:
            pool = pools[call.frontend] = Pool(call.frontend)
            await pool.start()
        return pool


class _Exchange:
    """One request and its response. The timeouts are ours, because aiohttp has none for a stalled write."""

    def __init__(self, call: Call, pool: Pool):
        self.call, self.pool = call, pool
        self.loop = asyncio.get_running_loop()
        self.limit = asyncio.timeout(call.patience())
        self.response: aiohttp.ClientResponse | None = None

    async def send(self) -> aiohttp.StreamReader:
        call, frontend = self.call, self.call.frontend
        method, target, headers = call.http_request()
        if call.request.is_stream:
            call.interrupt_with(self._interrupt)
        try:
            async with self.limit:
                self.response = await self.pool.session.request(
                    method,
                    URL(f"{frontend.address}{target}", encoded=True),
                    data=call.request.body,
                    headers=headers,
                    proxy_headers=frontend.proxy.headers if frontend.proxy else None,
                    allow_redirects=False,
                )
        except aiohttp.ClientHttpProxyError as error:
            raise proxy_failure(error.status) from None
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError, aiohttp.InvalidURL) as error:
            raise connect_failure(error, frontend) from None
        except NETWORK_ERRORS as error:
            # Python 3.11.7 fails to abort TLS inside TLS, and that TypeError hides why the handshake has failed.
            if isinstance(error.__cause__, TypeError) and isinstance(hidden := error.__cause__.__context__, OSError):
                raise connect_failure(hidden, frontend) from None
            raise exchange_failure(error) from None
        call.on_head(self.response.status, self.response.headers.items())
        return self.response.content

    async def read(self, body: aiohttp.StreamReader) -> bytes:
        seconds = self.call.patience()
        try:
            if chunk := body.read_nowait():
                return chunk
            async with asyncio.timeout(seconds):
                return await body.readany()
        # After an invalid chunk, aiohttp raises RuntimeError("Connection closed.").
        except (*NETWORK_ERRORS, RuntimeError) as error:
            raise exchange_failure(error) from None

    def end(self) -> None:
        """Closes the connection unless the response is complete, and wakes a task that waits for it."""
        if self.response is not None:
            self.response.close()
        else:
            # Raised if nobody waits.
            with suppress(RuntimeError):
                self.limit.reschedule(0)

    def _interrupt(self) -> None:
        # Raised if the loop is closed.
        with suppress(RuntimeError):
            self.loop.call_soon_threadsafe(self.end)


class AsyncTransport(Session[_Pools]):
    async def send(self, request: Request) -> tuple[Any, ResponseInfo]:
        self.refuse_if_closed()
        [(body, info)] = [result async for result in self.run(request)]
        return body, info

    async def run(self, request: Request) -> AsyncGenerator[tuple[Any, Any], None]:
        """Yields the cursors and events of a stream, or else the one result."""
        call, pools = Call(self, request), self._pools()
        with call.keeping_key():
            if not request.is_stream:
                await pools.take_slot(call)
            try:
                while not call.is_over:
                    with call.attempt():
                        pool = await pools.pool_for(call)
                        exchange = _Exchange(call, pool)
                        pool.requests_in_flight += 1
                        try:
                            body = await exchange.send()
                            while not body.at_eof():
                                for event in call.on_chunk(await exchange.read(body)):
                                    yield event
                        finally:
                            exchange.end()
                            pool.requests_in_flight -= 1
                            if request.is_stream or self.is_closed:
                                await pool.close_if_unused()
                        yield call.on_end()
                    for seconds in call.pauses():
                        await asyncio.sleep(seconds)
            finally:
                if not request.is_stream:
                    pools.free_slots.release()

    async def close(self) -> None:
        self.end_calls()
        own = self._pools()
        # Those of other loops close themselves.
        self.pools.clear()
        for pool in list(own.of_frontends.values()):
            await pool.close_if_unused()

    def _pools(self) -> _Pools:
        owner = os.getpid(), asyncio.get_running_loop()
        if (own := self.pools.get(owner)) is None:
            for other, pools in self.pools.copy().items():
                if pools.loop.is_closed():
                    self.pools.pop(other, None)
            own = self.pools[owner] = _Pools()
        return own
