"""Times one job in Python. Arguments: blocking|asyncio library|plain JOB AMOUNT"""

import asyncio
import itertools
import sys
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from typing import Any

from dataset import stock_name
from endpoint import CA, URL, new_key
from plain_clients import AsyncPlain, Plain
from stock_bazaar import AsyncBazaar, Bazaar
from stopwatch import stopwatch

AT_ONCE = 64
# How many batches or baskets a job sends.
REQUESTS = 3
TRADE: Any = {"name": "GameStart", "type": "buy", "quantity": 1}


def in_turn(call: Callable[[], object], times: int) -> None:
    for _ in range(times):
        call()


def in_threads(call: Callable[[], object], times: int) -> None:
    with ThreadPoolExecutor(AT_ONCE) as pool:
        list(pool.map(lambda _: in_turn(call, times // AT_ONCE), range(AT_ONCE)))


async def in_tasks(call: Callable[[], Awaitable[object]], times: int) -> None:
    async def task() -> None:
        for _ in range(times // AT_ONCE):
            await call()

    await asyncio.gather(*(task() for _ in range(AT_ONCE)))


def read(items: Iterator[object], amount: int) -> None:
    seen = sum(1 for _ in itertools.islice(items, amount))
    if seen < amount:
        raise RuntimeError(f"got only {seen} of {amount} items")


def run_blocking(client: Bazaar | Plain, job: str, amount: int) -> None:
    def lookup() -> object:
        return client.get_stock("GameStart")

    def trade() -> object:
        return client.create_order(TRADE, key=new_key())

    lines = [TRADE | {"name": stock_name(index)} for index in range(amount if job in ("batch", "basket") else 0)]
    batches: list[Any] = [{"orders": [line | {"key": new_key()} for line in lines]} for _ in range(REQUESTS)]
    jobs: dict[str, Callable[[], None]] = {
        "lookups": lambda: in_turn(lookup, amount),
        "trades": lambda: in_turn(trade, amount),
        "parallel-lookups": lambda: in_threads(lookup, amount),
        "parallel-trades": lambda: in_threads(trade, amount),
        "batch": lambda: in_turn(lambda: client.create_orders(batches.pop()), REQUESTS),
        "basket": lambda: in_turn(lambda: client.create_basket({"lines": lines}, key=new_key()), REQUESTS),
        "list": lambda: read(client.list_orders(), amount),
        "stream": lambda: read(client.stream_events(), amount),
    }
    # Opens the first connection.
    lookup()
    with stopwatch():
        jobs[job]()


async def run_with_asyncio(client: AsyncBazaar | AsyncPlain, job: str, amount: int) -> None:
    async def stream() -> None:
        async with aclosing(client.stream_events()) as events:
            for _ in range(amount):
                await anext(events)

    jobs: dict[str, Callable[[], Awaitable[None]]] = {
        "parallel-lookups": lambda: in_tasks(lambda: client.get_stock("GameStart"), amount),
        "parallel-trades": lambda: in_tasks(lambda: client.create_order(TRADE, key=new_key()), amount),
        "stream": stream,
    }
    async with client:
        await client.get_stock("GameStart")
        with stopwatch():
            await jobs[job]()


def main(style: str, kind: str, job: str, amount: str) -> None:
    if style == "asyncio":
        asyncio.run(run_with_asyncio(AsyncBazaar(URL, ca=CA) if kind == "library" else AsyncPlain(), job, int(amount)))
    else:
        run_blocking(Bazaar(URL, ca=CA) if kind == "library" else Plain(), job, int(amount))


if __name__ == "__main__":
    main(*sys.argv[1:])
