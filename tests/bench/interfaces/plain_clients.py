"""The baselines for the Python library: the methods that the jobs use, without retries."""

import json
import threading
from collections.abc import AsyncGenerator, Iterator
from typing import Any, Self

import aiohttp
import endpoint

CHUNK_BYTES = 1 << 16


class Plain:
    """Uses http.client, with one connection for each thread."""

    def __init__(self) -> None:
        self._thread = threading.local()

    def get_stock(self, name: str) -> Any:
        return self._send(f"/stocks/{name}")

    def create_order(self, body: object, *, key: str) -> Any:
        return self._send("/orders", body, key)

    def create_orders(self, body: object) -> Any:
        return self._send("/orders/batch", body)

    def create_basket(self, body: object, *, key: str) -> Any:
        return self._send("/baskets", body, key)

    def list_orders(self) -> Iterator[Any]:
        return (order for page in endpoint.pages("/orders") for order in json.loads(page)["data"])

    def stream_events(self) -> Iterator[Any]:
        connection, rest = endpoint.connect(), b""
        connection.request("GET", "/events/stream?after=0")
        response = connection.getresponse()
        while chunk := response.read1(CHUNK_BYTES):
            *lines, rest = (rest + chunk).split(b"\n")
            yield from (json.loads(line[5:].decode()) for line in lines if line.startswith(b"data:"))

    def _send(self, path: str, body: object = None, key: str | None = None) -> Any:
        if not hasattr(self._thread, "connection"):
            self._thread.connection = endpoint.connect()
        connection = self._thread.connection
        if body is None:
            connection.request("GET", path)
        else:
            headers = {"Content-Type": "application/json"} | ({"Idempotency-Key": key} if key else {})
            connection.request("POST", path, json.dumps(body).encode(), headers)
        return json.loads(connection.getresponse().read())["data"]


class AsyncPlain:
    """Uses aiohttp."""

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession(endpoint.URL, connector=aiohttp.TCPConnector(ssl=endpoint.TLS or True))
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._session.close()

    async def get_stock(self, name: str) -> Any:
        async with self._session.get(f"/stocks/{name}") as response:
            return (await response.json())["data"]

    async def create_order(self, body: object, *, key: str) -> Any:
        async with self._session.post("/orders", json=body, headers={"Idempotency-Key": key}) as response:
            return (await response.json())["data"]

    async def stream_events(self) -> AsyncGenerator[Any, None]:
        async with self._session.get("/events/stream?after=0") as response:
            rest = b""
            async for chunk in response.content.iter_any():
                *lines, rest = (rest + chunk).split(b"\n")
                for line in lines:
                    if line.startswith(b"data:"):
                        yield json.loads(line[5:].decode())
