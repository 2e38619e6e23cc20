"""Sends, reads and sleeps, once with blocking calls and once with asyncio. `_calls` makes all decisions."""

import asyncio
import time
from collections.abc import AsyncGenerator, AsyncIterator, Generator, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from queue import Empty
from typing import Any

import httpx

from ._calls import Call, Request, Session
from .response import ResponseInfo


class Transport(Session[httpx.Client]):
    connection_kind = httpx.Client

    def send(self, request: Request) -> tuple[Any, ResponseInfo]:
        self.refuse_if_closed()
        [(body, info)] = self.run(request)
        return body, info

    @contextmanager
    def slot(self, call: Call[httpx.Client]) -> Iterator[None]:
        free = self.slots.of_process()
        try:
            free.get(timeout=call.seconds_left())
        except Empty:
            raise call.no_slot_error() from None
        try:
            call.begin()
            yield
        finally:
            free.put(None)

    def run(self, request: Request) -> Generator[tuple[Any, Any], None, None]:
        """Yields the cursors and events of a stream, or else the one result."""
        call = Call(self, request)
        with call.keeping_key(), nullcontext() if request.is_stream else self.slot(call):
            while not call.is_over:
                with call.attempt():
                    idle = call.frontend.idle_connections()
                    client = call.take_connection(idle)
                    try:
                        response = client.send(call.http_request(client, call.on_trace), stream=True)
                        call.on_head(response)
                        for chunk in response.iter_bytes():
                            yield from call.on_chunk(chunk)
                        result = call.on_end()
                    finally:
                        if not call.keep_connection(client, idle):
                            client.close()
                    yield result
                for seconds in call.pauses():
                    time.sleep(seconds)

    def close(self) -> None:
        self.end_calls()
        for frontend in self.frontends:
            with suppress(IndexError):
                while True:
                    frontend.idle_connections().pop().close()


class AsyncTransport(Session[httpx.AsyncClient]):
    connection_kind = httpx.AsyncClient

    async def send(self, request: Request) -> tuple[Any, ResponseInfo]:
        self.refuse_if_closed()
        [(body, info)] = [result async for result in self.run(request)]
        return body, info

    @asynccontextmanager
    async def slot(self, call: Call[httpx.AsyncClient]) -> AsyncIterator[None]:
        free = self.slots.of_loop()
        try:
            async with asyncio.timeout(call.seconds_left()):
                await free.acquire()
        except TimeoutError:
            raise call.no_slot_error() from None
        try:
            call.begin()
            yield
        finally:
            free.release()

    async def run(self, request: Request) -> AsyncGenerator[tuple[Any, Any], None]:
        """Yields the cursors and events of a stream, or else the one result."""
        call = Call(self, request)

        async def trace(step: str, details: dict[str, Any]) -> None:
            call.on_trace(step, details)

        with call.keeping_key():
            async with nullcontext() if request.is_stream else self.slot(call):
                while not call.is_over:
                    with call.attempt():
                        idle = call.frontend.idle_connections(asyncio.get_running_loop())
                        client = call.take_connection(idle)
                        try:
                            response = await client.send(call.http_request(client, trace), stream=True)
                            call.on_head(response)
                            async for chunk in response.aiter_bytes():
                                for event in call.on_chunk(chunk):
                                    yield event
                            result = call.on_end()
                        finally:
                            if not call.keep_connection(client, idle):
                                await client.aclose()
                        yield result
                    for seconds in call.pauses():
                        await asyncio.sleep(seconds)

    async def close(self) -> None:
        self.end_calls()
        for frontend in self.frontends:
            idle = frontend.idle_connections(asyncio.get_running_loop())
            while idle:
                await idle.pop().aclose()
