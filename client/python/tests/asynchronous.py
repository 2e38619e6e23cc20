"""Tests `AsyncBazaar`, and how both clients are closed and interrupted. tests/e2e/api/packages.rs runs this.

The argument is the URL of a frontend without TLS. Clients reach it through a relay, which can simulate an outage.
"""

import asyncio
import logging
import os
import pickle
import signal
import socket
import sys
import threading
from contextlib import suppress

import anyio

from stock_bazaar import AsyncBazaar, Bazaar, BazaarError, Rejected, UnknownOutcome, _calls, response_info

URL = sys.argv[1]
BUY = {"name": "S2", "type": "buy", "quantity": 1}
warnings = []
logging.getLogger("stock_bazaar").addFilter(lambda record: warnings.append(record.getMessage()))


class Relay:
    """Forwards requests to the frontend. Withholds their responses while `mode` is "silent".

    In the mode "brief", it goes down as soon as a stream has started.
    """

    async def start(self, mode):
        self.mode, self.withheld = mode, 0
        self.server = await asyncio.start_server(self.serve, "127.0.0.1", 0)
        self.url = f"http://127.0.0.1:{self.server.sockets[0].getsockname()[1]}"
        return self

    async def serve(self, reader, writer):
        with suppress(asyncio.CancelledError):
            if self.mode == "overloaded":
                await reader.readuntil(b"\r\n\r\n")
                body = b'{"error":{"kind":"overloaded","message":"overloaded"}}'
                writer.write(b"HTTP/1.1 503 X\r\nRetry-After: 1000\r\nConnection: close\r\n\r\n" + body)
            elif self.mode != "down":
                responses, requests = await asyncio.open_connection(*URL.removeprefix("http://").split(":"))
                await asyncio.gather(self.copy(reader, requests, False), self.copy(responses, writer, True))
        writer.close()

    async def copy(self, reader, writer, is_response):
        with suppress(OSError):
            while data := await reader.read(65536):
                if is_response and self.mode == "silent":
                    self.withheld += 1
                    await until(lambda: self.mode != "silent")
                writer.write(data)
                if self.mode == "brief" and b"event: start" in data:
                    self.mode = "down"
                    break
        writer.close()


async def until(condition):
    while not condition():
        await asyncio.sleep(0.005)


async def failure(expected, awaitable):
    try:
        await awaitable
    except expected as error:
        assert type(error) is expected, repr(error)
        return error
    raise AssertionError(f"no {expected}")


async def calls_and_streams_share_a_client(bazaar):
    numbers = [(await bazaar.create_order(BUY, key="first"))["number"]]
    streams = [bazaar.stream_orders() for _ in range(20)]
    assert all(order["number"] == 1 for _, order in await asyncio.gather(*map(anext, streams)))
    orders = await asyncio.gather(*(bazaar.create_order(BUY, key=f"many/{index}") for index in range(200)))
    numbers += sorted(order["number"] for order in orders)
    assert [order["number"] async for order in bazaar.list_orders(name="S2", page_size=70)] == numbers
    for stream in streams:
        await stream.aclose()
    await failure(Rejected, bazaar.create_order({**BUY, "quantity": 10**9}, key="too-many"))
    # Connections belong to one event loop, and a copy has none.
    for client in [bazaar, pickle.loads(pickle.dumps(bazaar))]:
        await asyncio.to_thread(asyncio.run, client.get_stock("S2"))


async def an_outage_does_not_block_the_loop(_):
    # The relay runs in this loop, and so does the code that ends the outage.
    relay = await Relay().start("overloaded")
    async with AsyncBazaar(relay.url, retry_seconds=3600) as bazaar:
        pausing = asyncio.create_task(bazaar.get_stock("S2"))
        await until(lambda: warnings)
        relay.mode = "down"
        buying = asyncio.create_task(bazaar.create_order(BUY, key="outage"))
        await until(lambda: len(warnings) > 2)
        relay.mode = "up"
        assert (await buying)["name"] == "S2"
    await failure(BazaarError, pausing)


async def a_stream_from_now_misses_nothing_if_it_breaks_before_its_first_event(direct):
    relay = await Relay().start("brief")
    async with AsyncBazaar(relay.url) as bazaar:
        first = asyncio.ensure_future(anext(bazaar.stream_orders("now")))
        await until(lambda: relay.mode == "down")
        order = await direct.create_order(BUY, key="now")
        relay.mode = "up"
        assert (await first)[1]["number"] == order["number"]


async def close_ends_streams(direct):
    async def read(stream, events):
        if hasattr(stream, "__next__"):
            return await asyncio.to_thread(events.extend, stream)
        async for event in stream:
            events.append(event)

    for kind in [Bazaar, AsyncBazaar]:
        # The stream waits for an event, for the response headers, or for its next attempt.
        for mode in ["up", "silent", "overloaded"]:
            warnings.clear()
            relay, events = await Relay().start(mode), []
            bazaar = kind(relay.url, retry_seconds=3600)
            reader = asyncio.create_task(read(bazaar.stream_events(), events))
            await until(lambda: events or relay.withheld or warnings)
            relay.mode = "silent"
            # Once the relay withholds this order's event, nothing else can wake the stream.
            await direct.create_order(BUY, key=f"{kind.__name__}/{mode}")
            await until(lambda: relay.withheld or warnings)
            warnings.clear()
            if closing := bazaar.close():
                await closing
            await reader
            assert not warnings
            await failure(BazaarError, asyncio.to_thread(bazaar.stream_events))


async def close_leaves_the_streams_of_other_clients_alone(direct):
    warnings.clear()
    stream = direct.stream_orders()
    await anext(stream)
    Bazaar(URL).close()
    await AsyncBazaar(URL).close()
    order = await direct.create_order(BUY, key="after another client is closed")
    while (await anext(stream))[1]["number"] < order["number"]:
        pass
    assert not warnings
    await stream.aclose()


async def close_lets_a_call_finish_but_not_retry(_):
    silent, overloaded = await Relay().start("silent"), await Relay().start("overloaded")
    async with AsyncBazaar(silent.url) as first, AsyncBazaar(overloaded.url, retry_seconds=3600) as second:
        waiting = asyncio.create_task(first.create_order(BUY, key="waiting"))
        pausing = asyncio.create_task(second.create_order(BUY, key="pausing"))
        await until(lambda: silent.withheld and warnings)
    assert (await failure(UnknownOutcome, pausing)).key == "pausing"
    silent.mode = "up"
    assert (await waiting)["name"] == "S2"
    await failure(BazaarError, first.create_order(BUY, key="late"))


async def a_cancelled_call_is_repeated_with_its_key(bazaar):
    async def cancel(call, is_bought):
        task = asyncio.create_task(call)
        await is_bought
        task.cancel()
        await failure(asyncio.CancelledError, task)

    async def time_out(call, is_bought):
        async def limited():
            async with asyncio.timeout(None) as limit:
                is_bought.add_done_callback(lambda _: limit.reschedule(0))
                await call

        await failure(TimeoutError, limited())

    async def leave_group(call, is_bought):
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                task = group.create_task(call)
                await is_bought
                raise ValueError
        assert task.cancelled()

    async def cancel_scope(call, is_bought):
        with anyio.CancelScope() as scope:
            is_bought.add_done_callback(lambda _: scope.cancel())
            await call
        assert scope.cancelled_caught

    # A task group and a cancel scope discard the exception, so only the caller can keep the key.
    await failure(TypeError, asyncio.to_thread(bazaar.create_order, BUY))
    for way in [cancel, time_out, leave_group, cancel_scope]:
        relay, key = await Relay().start("silent"), way.__name__
        async with AsyncBazaar(relay.url) as client:
            await way(client.create_order(BUY, key=key), asyncio.create_task(until(lambda: relay.withheld)))
            assert f"with the key {key}" in warnings[-1]
            relay.mode = "up"
            assert response_info(await client.create_order(BUY, key=key)).replayed


async def cancelled_calls_leave_a_silent_frontend(_):
    relay = await Relay().start("silent")
    async with AsyncBazaar(relay.url, URL) as bazaar:
        lookup = asyncio.create_task(bazaar.get_stock("S2"))
        await until(lambda: relay.withheld)
        lookup.cancel()
        await failure(asyncio.CancelledError, lookup)
        await bazaar.get_stock("S2")


def an_interrupted_call_reports_its_key():
    def interrupt(server):
        connection = server.accept()[0]
        sent.append((connection, connection.recv(65536).decode()))
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    sent = []
    signal.signal(signal.SIGINT, signal.default_int_handler)
    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=interrupt, args=[server]).start()
        try:
            Bazaar(f"http://127.0.0.1:{server.getsockname()[1]}").create_order(BUY)
            raise AssertionError("not interrupted")
        except KeyboardInterrupt as error:
            assert f"Idempotency-Key: {error.__cause__.key}\r\n" in sent[0][1]


def a_forked_process_closes_only_its_own_streams():
    with Bazaar(URL) as bazaar:
        stream = bazaar.stream_orders()
        next(stream)
        if not (child := os.fork()):
            bazaar.close()
            os._exit(0)
        os.waitpid(child, 0)
        number = bazaar.create_order(BUY)["number"]
        assert any(order["number"] == number for _, order in stream) and not warnings


async def run(test):
    warnings.clear()
    async with AsyncBazaar(URL) as bazaar:
        await test(bazaar)


# A timeout must not mask a broken `close`. The alarm ends a hung test.
_calls.SILENCE_SECONDS_MAX = 3600
signal.alarm(60)
for test in [
    calls_and_streams_share_a_client,
    an_outage_does_not_block_the_loop,
    a_stream_from_now_misses_nothing_if_it_breaks_before_its_first_event,
    close_ends_streams,
    close_leaves_the_streams_of_other_clients_alone,
    close_lets_a_call_finish_but_not_retry,
    a_cancelled_call_is_repeated_with_its_key,
    cancelled_calls_leave_a_silent_frontend,
]:
    print(test.__name__, flush=True)
    asyncio.run(run(test))
warnings.clear()
a_forked_process_closes_only_its_own_streams()
an_interrupted_call_reports_its_key()
