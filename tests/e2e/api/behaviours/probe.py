"""usage: probe.py blocking|async FRONTEND_URL STAND_IN_URL

Prints the lines of table.txt, as it observes them for one of the Python clients. The cluster must have no orders yet.
"""

import asyncio
import json
import logging
import sys
import threading
import uuid
from concurrent.futures import Future
from dataclasses import asdict
from decimal import Decimal

from stock_bazaar import AsyncBazaar, Bazaar, BazaarError, Rejected, ResponseInfo, UnknownOutcome, response_info

CLIENT, FRONTEND, STAND_IN = sys.argv[1:]
WRONG_PORT = "http://127.0.0.1:1"
BUY = {"name": "S1", "type": "buy", "quantity": 1}
HOLD = {"lines": [BUY], "hold_seconds": 600, "account": "ada"}


def in_thread(function):
    future = Future()

    def run():
        future.set_running_or_notify_cancel()
        try:
            future.set_result(function())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return asyncio.wrap_future(future)


class Threaded:
    """Gives `Bazaar` the methods of `AsyncBazaar`, so that both take the same steps. Each call runs in a thread."""

    def __init__(self, url, **settings):
        self.bazaar = Bazaar(url, **settings)

    def __getattr__(self, name):
        method = getattr(self.bazaar, name)

        async def call(*arguments, **options):
            return await in_thread(lambda: method(*arguments, **options))

        async def iterate(*arguments, **options):
            items = method(*arguments, **options)
            while item := await in_thread(lambda: next(items, None)):
                yield item

        return iterate if name.startswith(("list_", "stream_")) else call


Client = {"blocking": Threaded, "async": AsyncBazaar}[CLIENT]


def new_key():
    return str(uuid.uuid4())


def stored(value):
    return json.loads(json.dumps(value, default=str))


def is_same(value, copy):
    """Money is a string in the copy."""
    if isinstance(value, dict):
        return value.keys() == copy.keys() and all(is_same(value[name], copy[name]) for name in value)
    if isinstance(value, list):
        return len(value) == len(copy) and all(map(is_same, value, copy))
    return value == (Decimal(copy) if isinstance(value, Decimal) else copy)


async def take(count, items):
    taken = [await anext(items) for _ in range(count)]
    await items.aclose()
    return taken


async def start_of(feed):
    [(_, order)] = await take(1, feed)
    return f"order {order['number']}"


async def outcome(call):
    try:
        await call
        return "succeeds"
    except Rejected as error:
        return f"rejected as {error.kind}"
    except UnknownOutcome:
        return "unknown outcome"


def reads(bazaar, basket):
    return {
        "stock": bazaar.get_stock("S1"),
        "stocks": take(1, bazaar.list_stocks()),
        "order": bazaar.get_order(1),
        "orders": take(3, bazaar.list_orders()),
        "key": bazaar.get_order_by_key(basket["key"]),
        "basket": bazaar.get_basket(basket["id"]),
        "positions": take(1, bazaar.list_positions("ada")),
        "events": take(5, bazaar.list_events()),
        "leader": bazaar.get_leader(),
    }


async def feeds(bazaar):
    print("a feed without a cursor starts at:", await start_of(bazaar.stream_orders()))
    print("a feed from the beginning starts at:", await start_of(bazaar.stream_orders("0")))
    # Nothing signals when the feed has connected, so trade until it yields an order.
    first = asyncio.create_task(take(1, bazaar.stream_orders("now")))
    while not first.done():
        await bazaar.create_order(BUY, key=new_key())
    [(_, order)] = first.result()
    print("a feed from now starts at:", "a new order" if order["number"] > 3 else "an old order")
    [_, (cursor, _)] = await take(2, bazaar.stream_orders())
    print("a feed from the stored cursor of order 2 starts at:", await start_of(bazaar.stream_orders(stored(cursor))))


async def storage(bazaar):
    hold = await bazaar.create_basket(HOLD, key=new_key())
    results = {name: await read for name, read in reads(bazaar, hold).items()}
    different = [name for name, result in results.items() if not is_same(result, stored(result))]
    if ResponseInfo(**stored(asdict(response_info(hold)))) != response_info(hold):
        different.append("headers")
    print("results that differ after they were stored as JSON:", ", ".join(different) or "none")
    buy = bazaar.create_order({**BUY, "limit_price": stored(results["stock"])["price"]}, key=new_key())
    print("a buy with the stored price as its limit:", await outcome(buy))
    confirm = bazaar.confirm_basket(hold["id"], {"version": stored(hold)["version"]}, key=new_key())
    print("a confirmation with the stored version:", await outcome(confirm))


async def wrong_port():
    try:
        await Client(WRONG_PORT, retry_seconds=0).get_stock("S1")
    except BazaarError as error:
        parts = {"URL": WRONG_PORT, "cause": "refused", "request id": error.request_id}
        print("an error for a wrong port names:", ", ".join(name for name in parts if parts[name] in str(error)))


async def limits(later):
    overloaded = later.create_order(BUY, key="overloaded-1", timeout=1)
    lines = [f"a trade that gets only 503 until its time limit: {await outcome(overloaded)}"]

    async def count(name):
        return (await later.get_stock(name))["quantity"]

    busy = Client(STAND_IN)
    await asyncio.gather(*[busy.get_stock("Slow-1") for _ in range(200)])
    lines.append(f"calls in flight, of 200 at once: {await count('Calls-Slow-1')}")
    lines.append(f"these calls reuse their connections: {json.dumps(await count('Connections-Slow-1') == 64)}")

    silent = [asyncio.create_task(busy.get_stock("Silent-1", timeout=600)) for _ in range(64)]
    while await count("Calls-Silent-1") < 64:
        await asyncio.sleep(0.05)
    waiting = busy.create_order(BUY, key=new_key(), timeout=1)
    lines.append(f"a trade with a time limit behind 64 calls that get no response: {await outcome(waiting)}")
    lines.append(f"a feed behind 64 calls that get no response starts at: {await start_of(busy.stream_orders())}")
    for call in silent:
        call.cancel()
    return lines


async def later_server(later):
    hold = await later.create_basket(HOLD, key=new_key())
    calls = reads(later, hold)
    results = await asyncio.gather(*calls.values(), return_exceptions=True)
    failed = [name for name, result in zip(calls, results) if isinstance(result, Exception)]
    print("reads that fail because of a later field:", ", ".join(failed) or "none")
    [_, listed, _] = await take(3, later.list_events())
    print("the type of event 2 in a list that goes on to event 3:", listed["type"])
    [_, (_, followed), _] = await take(3, later.stream_events())
    print("the type of event 2 in a feed that goes on to event 3:", followed["type"])
    cheap = later.create_order({**BUY, "limit_price": Decimal("0.01")}, key=new_key())
    print("a trade with a later kind of rejection:", await outcome(cheap))
    print("a later state of a basket:", (await later.cancel_basket(hold["id"]))["state"])


async def restored_list(later):
    try:
        await take(2, later.list_orders(name="Restored"))
        return "succeeds"
    except BazaarError as error:
        return error.kind


async def main():
    bazaar, later = Client(FRONTEND), Client(STAND_IN)
    for _ in range(3):
        await bazaar.create_order(BUY, key=new_key())
    await feeds(bazaar)
    await storage(bazaar)
    await wrong_port()
    # An attempt times out after 15 seconds, so these run concurrently.
    patient, impatient, lines = await asyncio.gather(
        outcome(later.create_order(BUY, key="silent-once-1")),
        outcome(Client(STAND_IN, retry_seconds=1).create_order(BUY, key="silent-once-2")),
        limits(later),
    )
    print("a trade whose first attempt gets no response:", patient)
    print("the same trade with a retry time of 1 second:", impatient)
    print(*lines, sep="\n")
    await later_server(later)
    print("the second page of a list after a restore:", await restored_list(later))


logging.getLogger("stock_bazaar").setLevel(logging.ERROR)
asyncio.run(main())
