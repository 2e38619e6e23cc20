"""Tests what both clients send, and when they try again, with scripted servers and a fake clock.

Most cases are in the tables of client/tests. tests/e2e/api/packages.rs runs this. It needs no cluster.
"""

import asyncio
import json
import logging
import os
import pickle
import random
import signal
import socket
import time
from decimal import Decimal
from pathlib import Path
from unittest.mock import patch
from urllib.parse import parse_qsl, urlencode, urlsplit

import stock_bazaar
from stand_ins import Server, response, then_hang_up
from stock_bazaar import AsyncBazaar, Bazaar, BazaarError, Rejected, _async_pool, _calls, _sockets, response_info

# requests.txt does not list these.
COMMON_HEADERS = {"x-request-id", "host", "user-agent", "accept", "accept-encoding", "content-length", "content-type"}
STREAM = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nConnection: close\r\n\r\n"
warnings = []


class Clock:
    """Stands still, except while a client pauses."""

    now = 1000.0

    def sleep(self, seconds):
        self.now += max(seconds, 1e-9)

    async def sleep_async(self, seconds):
        self.sleep(seconds)


def rows(table):
    lines = (Path(__file__).parents[2] / "tests" / table).read_text("utf-8").splitlines()
    return [[cell.strip() for cell in line.split("|")] for line in lines if line and not line.startswith("#")]


async def call(method, *arguments, items=None, **options):
    """Calls a method of either client. A list or a stream is read to its end, into `items`."""
    result = method(*arguments, **options)
    items = [] if items is None else items
    if hasattr(result, "__anext__"):
        async for item in result:
            items.append(item)
    elif hasattr(result, "__next__"):
        items.extend(result)
    else:
        return await result if asyncio.iscoroutine(result) else result
    return items


async def failure(words, method, *arguments, **options):
    try:
        await call(method, *arguments, **options)
    except (BazaarError, TypeError, ValueError) as error:
        assert words in str(error), repr(error)
        return error
    raise AssertionError(f"no error with {words!r} for {arguments} {options}")


def script(server, *replies):
    server.requests.clear()
    server.replies = list(replies)


def typed(content_type, status=200):
    """The empty line would end a message of a stream."""
    return response(status, b"text\n\n").replace(b"application/json", content_type)


def reply_of(text):
    """The bytes of a reply in attempts.txt."""
    if text == "ok":
        return response(body=b'{"data":[]}')
    if text == "cut":
        return b""
    if text.isdigit():
        return typed(b"text/html", int(text))
    if text[0].isdigit():
        status, kind, outcome, seconds = [*text.split(), None, None][:4]
        error = {"kind": kind, "message": "no", **({"outcome": outcome} if outcome else {})}
        return response(status, json.dumps({"error": error}).encode(), f"Retry-After: {seconds}\r\n" if seconds else "")
    messages = ""
    for kind, cursor in (word.split(":") for word in text.split()):
        data = "{" if kind == "garbage" else "{}"
        messages += f"event: {kind}\nid: {cursor}\ndata: {data}\n\n" if cursor else ": comment\n\n"
    return STREAM + messages.encode()


def query_of(request):
    return dict(parse_qsl(urlsplit(request.line.split()[1]).query, keep_blank_values=True))


def described(request):
    """The columns of requests.txt."""
    method, target, _ = request.line.split()
    query = urlencode(sorted(query_of(request).items()))
    headers = sorted(f"{name.lower()}={value}" for name, value in request.headers.items())
    own = " ".join(header for header in headers if header.split("=")[0] not in COMMON_HEADERS)
    assert ("content-type=application/json" in headers) == (method == "POST"), headers
    return [f"{method} {urlsplit(target).path}?{query}".rstrip("?"), own, json.loads(request.body or "null")]


async def pages_follow_each_other(server, method, arguments, options):
    """The middle page is empty, as it can be under a filter."""
    cursor = "before" if options.get("order") == "desc" else "after"
    pages = [([{"n": 1}, {"n": 2}], 20), ([], 30), ([{"n": 3}], None)]
    if method.__name__ == "list_positions":
        pages = [({"positions": items}, following) for items, following in pages]
    bodies = [json.dumps({"data": data, f"next_{cursor}": following}).encode() for data, following in pages]
    script(server, *(response(body=body, headers="X-Cluster-Id: first\r\n") for body in bodies))
    assert await call(method, *arguments, **options) == [{"n": 1}, {"n": 2}, {"n": 3}], method
    first, *later = server.requests
    expected = [({**query_of(first), cursor: following}, "first") for following in ["20", "30"]]
    assert [(query_of(request), request.headers.get("X-Cluster-Id")) for request in later] == expected, method


async def each_method_sends_all_its_arguments(client):
    server = Server()
    bazaar = client(server.url)
    for name, arguments, options, line, headers, body in rows("requests.txt"):
        method, arguments, options = getattr(bazaar, name), json.loads(f"[{arguments}]"), json.loads(f"{{{options}}}")
        if client is AsyncBazaar and name == "change_stock" and "key" not in options:
            continue
        script(server, typed(b"text/plain") if line.startswith(("GET /readyz", "GET /livez")) else reply_of("ok"))
        if not line.startswith(("GET", "POST")):
            error = await failure(line, method, *arguments, **options)
            assert not isinstance(error, BazaarError) and not server.requests, name
            continue
        await failure("timeout: expected more than 0", method, *arguments, **options, timeout=0)
        if name.startswith("list_"):
            await pages_follow_each_other(server, method, arguments, options)
        elif name.startswith("stream_"):
            script(server, then_hang_up(reply_of("reset:0@d")))
            await failure("start again from 0@d", method, *arguments, **options)
        else:
            await call(method, *arguments, **options)
        body = json.loads(body) if body else next((it for it in arguments if isinstance(it, dict)), None)
        assert described(server.requests[0]) == [line, headers, body], (name, described(server.requests[0]))
    script(server)
    assert await call(bazaar.create_orders, {"orders": []}) == []


async def observe(client, name, replies, settings, options):
    """Returns the last three columns of attempts.txt."""
    attempts, start, items = [], clock.now, []

    def frontend(letter, texts):
        def reply(connection):
            after = query_of(server.requests[-1]).get("after")
            attempts.append(f"{letter}{(clock.now - start) * 1000:.0f}{f'>{after}' if after else ''}")
            data = reply_of(texts.pop(0) if texts[1:] else texts[0])
            then_hang_up(data.replace(b" X\r\n", b" X\r\nConnection: close\r\n", 1))(connection)

        server = servers[letter]
        script(server, reply)
        return f"http://127.0.0.1:{down.getsockname()[1]}" if texts == ["down"] else server.url

    scripts = [[text.strip() for text in texts.split(",")] for texts in replies.split(";")]
    bazaar = client(*map(frontend, "abc", scripts), **settings)
    method, arguments, key = {
        "buy": (bazaar.create_order, [{}], {"key": "k"}),
        "batch": (bazaar.create_orders, [{"orders": [{"key": "k"}, {"key": "second"}]}], {}),
        "read": (bazaar.get_stock, ["Mug"], {}),
        "stream": (bazaar.stream_orders, [], {}),
    }[name]
    warnings.clear()
    try:
        request_id, outcome = response_info(await call(method, *arguments, items=items, **key, **options)).request_id, ["ok"]
    except BazaarError as error:
        assert getattr(error, "key", "k") == "k" and error.kind == (error.error or {}).get("kind")
        request_id, outcome = error.request_id, [type(error).__name__, error.kind, getattr(error, "cursor", None)]
    requests = [request for letter in "abc"[: len(scripts)] for request in servers[letter].requests]
    assert all(request.headers["X-Request-Id"] == request_id for request in requests)
    assert len(warnings) == len(attempts) + replies.count("down") - 1 and all(request_id in it for it in warnings)
    shown = attempts.copy() if len(attempts) <= 9 else [*attempts[:7], "…", attempts[-1]]
    attempts.clear()
    for texts in scripts:
        texts[:] = ["401 unauthenticated"]
    await failure("", bazaar.get_stock, "Mug", timeout=25)
    await call(bazaar.close)
    return [" ".join(shown), " ".join(filter(None, [*(cursor for cursor, _ in items), *outcome])), "".join(attempts)[:1]]


async def calls_try_again_as_the_table_says(client):
    for name, seconds, replies, *expected in rows("attempts.txt"):
        with patch.object(random, "uniform", min if "hasty" in name else max):
            settings = {"retry_seconds": float(seconds)} if seconds else {}
            observed = await observe(client, name.split()[0], replies, settings, {})
        assert observed == expected, (name, replies, observed)


async def a_timeout_replaces_the_retry_time(client):
    for name, replies, seconds, attempts in [
        ("buy", "503 overloaded unknown 20", 0, "a0 a20050 a40150"),
        ("buy", "503 overloaded unknown 20", 3600, "a0 a20050 a40150"),
        ("stream", "start:1@c, 503 overloaded unknown 20", 0, "a0>0 a50>1@c a20150>1@c a40350>1@c"),
    ]:
        with patch.object(random, "uniform", max):
            observed = await observe(client, name, replies, {"retry_seconds": seconds}, {"timeout": 60})
        assert observed[0] == attempts, observed


async def a_url_decides_on_the_proxy_and_the_token(client):
    """A client refuses this proxy if it would use it."""
    for index, (url, direct, way) in enumerate(rows("urls.txt")):
        variables = {"HTTPS_PROXY": "socks5://proxy.test", "NO_PROXY" if index % 2 else "no_proxy": direct}
        # Loading the system's certificates takes longer than all the rest.
        with patch.dict(os.environ, variables), patch("ssl.create_default_context"):
            if way == "direct":
                client(url, token="t")
            else:
                words = {"proxy": "HTTPS_PROXY", "exposed": "unencrypted"}[way]
                await failure(words, client, url, token="t", token_over_http="no")


async def invalid_settings_and_numbers_are_refused(client):
    server = Server()
    await failure("expected frontend URLs", client)
    await failure("expected a frontend URL", client, f"{server.url}#a")
    await failure("expected a frontend URL", client, server.url.replace("//", "//ada@"))
    await failure("ca: expected", client, server.url, ca="missing.pem")
    for token in ["", " ", "a b", "é"]:
        await failure("the token is empty or has invalid characters", client, server.url, token=token)
    for seconds in [-1, float("nan")]:
        await failure("retry_seconds: expected", client, server.url, retry_seconds=seconds)
    assert not hasattr(stock_bazaar, "AsyncBazar")
    bazaar = client(server.url)
    await failure("not JSON compliant", bazaar.create_order, {"limit_price": float("nan")}, key="k")
    await failure("not JSON serializable", bazaar.create_order, {"limit_price": {1}}, key="k")
    await failure("expected an amount", bazaar.create_order, {"limit_price": Decimal("Infinity")}, key="k")
    for method in [bazaar.return_order, bazaar.confirm_basket, bazaar.change_basket, bazaar.return_basket]:
        await failure("format code", method, "7/cancel?", {}, key="k")
    for method in [bazaar.get_basket, bazaar.cancel_basket]:
        await failure("format code", method, "7/confirm?")
    assert not server.requests


async def results_and_errors_describe_their_response(client):
    server = Server()
    bazaar = client(server.url)
    for headers, expected in [
        ("", (False, None, None)),
        ("Idempotency-Replayed: false\r\n", (False, None, None)),
        ('Idempotency-Replayed: true\r\nX-Cluster-Id: c\r\nETag: "e"\r\n', (True, "c", '"e"')),
    ]:
        error = {"kind": "basket_rejected", "message": "sold out", "outcome": "not_applied", "lines": [{"index": 1}]}
        rejection = response(409, json.dumps({"error": error}).encode(), headers)
        script(server, response(body=b'{"data":[{}]}', headers=headers), rejection)
        [result] = await call(bazaar.create_orders, {"orders": [{"key": "k"}]})
        info = response_info(result)
        assert (info.replayed, info.cluster_id, info.etag) == expected
        await failure("not a copy", response_info, dict(result))
        raised = await failure(f"{server.url}: sold out", bazaar.create_basket, {}, key="k")
        copy = pickle.loads(pickle.dumps(raised))
        assert (type(copy), str(copy), copy.error, copy.replayed) == (Rejected, str(raised), error, expected[0])


async def a_call_that_fails_frees_its_slot(client):
    server = Server(reply_of("404 stock_not_found"))
    with patch(f"stock_bazaar.{'_transport' if client is Bazaar else '_async_transport'}.CALLS_IN_FLIGHT_MAX", 1):
        bazaar = client(server.url)
        for _ in range(2):
            await failure(": no (request", bazaar.get_stock, "Mug")
    await call(bazaar.close)
    assert type(await failure("the client is closed", bazaar.create_order, {}, key="k")) is BazaarError


async def main():
    for test in [
        each_method_sends_all_its_arguments,
        calls_try_again_as_the_table_says,
        a_timeout_replaces_the_retry_time,
        a_url_decides_on_the_proxy_and_the_token,
        invalid_settings_and_numbers_are_refused,
        results_and_errors_describe_their_response,
        a_call_that_fails_frees_its_slot,
    ]:
        for client in [Bazaar, AsyncBazaar]:
            print(test.__name__, client.__name__, flush=True)
            await test(client)


for variable in [name for name in os.environ if name.lower().endswith("_proxy")]:
    del os.environ[variable]
logging.getLogger("stock_bazaar").addFilter(lambda record: warnings.append(record.getMessage()))
# Sockets have real timeouts, which must not expire on a busy machine. The alarm ends a hung test.
_calls.SILENCE_SECONDS_MAX = _sockets.CONNECT_SECONDS_MAX = _async_pool.CONNECT_SECONDS_MAX = 3600
signal.alarm(120)
clock, servers = Clock(), {letter: Server() for letter in "abc"}
time.monotonic, time.sleep, asyncio.sleep = lambda: clock.now, clock.sleep, clock.sleep_async
# A port that is bound and does not listen refuses connections, and no other test can take it.
with socket.socket() as down:
    down.bind(("127.0.0.1", 0))
    asyncio.run(main())
