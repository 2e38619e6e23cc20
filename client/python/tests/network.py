"""Tests both clients against scripted servers, proxies and resolvers. tests/e2e/api/packages.rs runs this.

It needs trustme, and no cluster. An argument selects the tests whose names contain it.
"""

import asyncio
import base64
import gc
import itertools
import json
import logging
import os
import pickle
import signal
import socket
import ssl
import subprocess
import sys
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from decimal import Decimal, localcontext
from types import MappingProxyType
from unittest.mock import patch

import trustme
from stand_ins import STOCK, Resolver, Server, error, in_thread, response, then_hang_up, tls_context, tunnel_to, until
from stock_bazaar import (
    AsyncBazaar,
    Bazaar,
    BazaarError,
    Rejected,
    UnknownOutcome,
    _async_pool,
    _async_transport,
    _calls,
    _sockets,
    _transport,
    response_info,
)

BUY = {"name": "Mug", "type": "buy", "quantity": 1}
# More than the buffers of a connection hold.
HUGE = {**BUY, "reference": "x" * 20_000_000}
STREAM = b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n"
CHUNKED = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nTransfer-Encoding: chunked\r\n\r\n"
CLUSTER, PUBLIC = trustme.CA(), trustme.CA()
CA = "cluster-ca.pem"
retries, complaints = [], []
resolver = socket.getaddrinfo = Resolver()
loop = asyncio.new_event_loop()


class Awaited:
    """Gives `AsyncBazaar` the methods of `Bazaar`, so that both take the same steps."""

    def __init__(self, *urls, **settings):
        self.bazaar = AsyncBazaar(*urls, **settings)

    def __getattr__(self, name):
        def wait(start):
            async def run():
                return await start()

            return asyncio.run_coroutine_threadsafe(run(), loop).result()

        def call(*arguments, **options):
            result = getattr(self.bazaar, name)(*arguments, **options)
            if hasattr(result, "__anext__"):
                return iter(lambda: wait(lambda: anext(result, None)), None)
            return wait(lambda: result)

        return call


def failure(expected, words, function, *arguments, **options):
    try:
        function(*arguments, **options)
    except expected as raised:
        assert type(raised) is expected and words in str(raised) and "secret" not in str(raised), repr(raised)
        return
    raise AssertionError(f"no {expected}")


def buy(bazaar, body=BUY, **options):
    return bazaar.create_order(body, key="k", **options)


def let_the_loop_read(client):
    """The loop of the asyncio client reads from all its connections while it makes any call."""
    buy(client(Server().url))


def secure_server(*replies):
    return Server(*replies, tls=tls_context(CLUSTER, "shop.test"), host="shop.test")


def event(number):
    return f'id: {number}@c\nevent: order\ndata: {{"name":"é","price":0.1{number}}}\n\n'.encode()


def money_stays_exact(client):
    server = Server()
    bazaar = client(server.url)
    text = ',"price":"1" \\"price":"2"'
    lines = [{"price": Decimal("999999998990000000.01")}, MappingProxyType({"limit_price": "7.5"}), {'"price': text}]
    with localcontext(prec=3):
        assert buy(bazaar, {"lines": lines})["price"] == Decimal("999999998990000000.01")
    sent = json.loads(server.requests[0].body, parse_float=lambda digits: [digits])["lines"]
    assert sent == [{"price": ["999999998990000000.01"]}, {"limit_price": ["7.50"]}, {'"price': text}]
    for price in [Decimal("1.005"), Decimal("NaN"), Decimal("1e999999"), "1.005", "1,5", '1,"quantity":9', ""]:
        failure(ValueError, "expected an amount", buy, bazaar, {**BUY, "price": price})
    assert len(server.requests) == 1


def a_whole_decimal_is_sent_as_an_integer(client):
    server = Server()
    bazaar = client(server.url)
    with localcontext(prec=1):
        for sixty in map(Decimal, ["60", "60.000", "6E+1"]):
            bazaar.change_basket(sixty, {"hold_seconds": sixty, "lines": [{"quantity": sixty}]}, key="k")
            assert server.requests[-1].line.startswith("POST /baskets/60/change ")
            assert server.requests[-1].body == b'{"hold_seconds":60,"lines":[{"quantity":60}]}'
    for number in map(Decimal, ["7.5", "Infinity", "sNaN"]):
        failure(ValueError, "expected a whole number", bazaar.get_order, number)


def a_request_arrives_as_it_was_written(client):
    server = Server(response(body=b'{"data":[{}]}', headers="Set-Cookie: a=b\r\nX-Cluster-Id: c\r\n"), host="shop.test")
    bazaar = client(server.url + "/a b/", token="secret", token_over_http=True)
    for _ in range(2):
        [position] = bazaar.list_positions("a/../b %2F", after="A+B &=")
    assert response_info(pickle.loads(pickle.dumps(position, 0))).cluster_id == "c"
    request = server.requests[1]
    assert request.line == "GET /a%20b/accounts/a%2F..%2Fb%20%252F?after=A%2BB+%26%3D&limit=1000 HTTP/1.1"
    assert request.headers["Host"] == f"shop.test:{server.port}" and "Cookie" not in request.headers
    assert request.headers["Authorization"] == "Bearer secret"
    failure(ValueError, "format code", bazaar.get_order, "1 HTTP/1.1\r\n")
    for value in ["secret\r\nX-Other: 1", "secret\r\n folded", "secreté"]:
        failure(BazaarError, "invalid characters", buy, bazaar, cluster_id=value)
    for url in ["http://a..b", "http://a b", "http://a:65536", "ftp://a", "a:80", "http://a?b", "http://:secret@a", 1]:
        failure(ValueError, "expected a frontend URL", client, url)


def a_redirect_is_not_followed(client):
    other = Server()
    for status in [302, 307]:
        server = Server(response(status, b"", f"Location: {other.url}/orders\r\n"))
        failure(BazaarError, f"status {status} is not from a frontend", buy, client(server.url, token="secret"))
    assert not other.accepted and not retries


def an_interim_response_is_skipped(client):
    server = Server(b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + response())
    bazaar = client(server.url)
    assert buy(bazaar) == buy(bazaar) and len(server.accepted) == 1 and not retries


def a_wrong_certificate_fails_at_once(client):
    server = secure_server()
    resolver.names["shop.test."] = ["127.0.0.1"]
    assert buy(client(server.url, ca=CA)) and buy(client(f"https://shop.test.:{server.port}", ca=CA))
    failure(BazaarError, "certificate verify failed", buy, client(server.url))
    failure(BazaarError, "mismatch", buy, client(f"https://127.0.0.1:{server.port}", ca=CA))
    public = Server(tls=tls_context(PUBLIC, "shop.test"), host="shop.test")
    assert buy(client(public.url))
    failure(BazaarError, "certificate verify failed", buy, client(public.url, ca=CA))
    assert (len(server.requests), len(public.requests)) == (2, 1) and not retries


def a_handshake_that_is_cut_or_stalls_has_sent_nothing(client):
    refusing = Server(response(401, b'{"error":{"kind":"unauthenticated","message":"no token"}}'))
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def hang_up():
            with listener.accept()[0] as connection:
                connection.shutdown(socket.SHUT_WR)
                while connection.recv(65536):
                    pass

        in_thread(hang_up)
        url = f"https://shop.test:{listener.getsockname()[1]}"
        failure(BazaarError, "no token", buy, client(url, refusing.url, ca=CA))
        assert "cannot connect: " in retries[0] and "check the URL" not in retries[0], retries
        for proxy, words in [("", "connect: "), (Server(b"HTTP/1.1 200 OK\r\n\r\n").url, "connect through the proxy: ")]:
            os.environ["HTTPS_PROXY"] = proxy
            retries.clear()
            with patch.object(_sockets if client is Bazaar else _async_pool, "CONNECT_SECONDS_MAX", 0.05):
                failure(BazaarError, "no token", buy, client(url, refusing.url, ca=CA))
            assert words + "timed out" in retries[0], retries


def a_server_that_wants_a_client_certificate_fails_at_once(client):
    server = secure_server()
    server.tls.verify_mode = ssl.CERT_REQUIRED
    failure(BazaarError, "requires a client certificate", buy, client(server.url, ca=CA))
    assert not retries


def a_proxy_gets_its_password_and_never_the_token(client):
    for tls in [None, tls_context(PUBLIC, "proxy.test")]:
        server = secure_server(response(), response(), STREAM + event(1))
        proxy = Server(tunnel_to(server), tls=tls, host="proxy.test")
        os.environ["HTTPS_PROXY"] = proxy.url.replace("//", "//ada:p%40ss@")
        bazaar = client(server.url, ca=CA, token="secret")
        assert buy(bazaar) and buy(bazaar)
        [request] = proxy.requests
        assert request.line.startswith(f"CONNECT shop.test:{server.port} ") and "secret" not in str(request.headers)
        assert request.headers["Proxy-Authorization"] == "Basic " + base64.b64encode(b"ada:p@ss").decode()
        assert not any("Proxy-Authorization" in request.headers for request in server.requests)
        assert next(bazaar.stream_orders())[0] == "1@c"
        bazaar.close()
    for given, sent in [("key@", b"key:"), (":pass@", b":pass"), ("", None)]:
        proxy = Server(response(403))
        os.environ["HTTPS_PROXY"] = proxy.url.replace("//", f"//{given}")
        failure(BazaarError, "status 403", buy, client(server.url, ca=CA))
        assert proxy.requests[0].headers.get("Proxy-Authorization") == (sent and f"Basic {base64.b64encode(sent).decode()}")
    assert "shop.test" not in resolver.asked and not retries


def a_proxy_and_a_frontend_each_need_their_own_authority(client):
    for of_proxy, of_frontend in [(CLUSTER, CLUSTER), (PUBLIC, PUBLIC)]:
        server = Server(tls=tls_context(of_frontend, "shop.test"), host="shop.test")
        os.environ["HTTPS_PROXY"] = Server(
            tunnel_to(server), tls=tls_context(of_proxy, "proxy.test"), host="proxy.test"
        ).url
        failure(BazaarError, "certificate verify failed", buy, client(server.url, ca=CA))
    # The asyncio of Python 3.11.7 logs a bug of its own here.
    complaints.clear()


def only_remote_requests_with_tls_use_the_proxy(client):
    proxy = Server(response(403))
    os.environ.update(https_proxy=proxy.url.removeprefix("http://"), HTTP_PROXY=proxy.url, ALL_PROXY=proxy.url)
    assert buy(client(Server(host="shop.test").url))
    assert buy(client(Server(tls=tls_context(CLUSTER, "127.0.0.1")).url, ca=CA))
    os.environ["NO_PROXY"] = "other.example, .test"
    assert buy(client(secure_server().url, ca=CA)) and not proxy.accepted
    os.environ["NO_PROXY"] = "op.test"
    failure(BazaarError, "status 403", buy, client(secure_server().url, ca=CA))
    os.environ["HTTPS_PROXY"] = "socks5://ada:secret@proxy.test"
    failure(ValueError, "HTTPS_PROXY", client, "https://shop.test")


def a_proxy_is_retried_unless_it_refuses(client):
    server = secure_server()
    proxy = Server(response(502), response(429), then_hang_up(b""), tunnel_to(server), response(407), b"")
    os.environ["HTTPS_PROXY"] = proxy.url.replace("//", "//ada:secret@")
    assert buy(client(server.url, ca=CA)) and len(retries) == 3
    failure(BazaarError, "status 407", buy, client(server.url, ca=CA))
    failure(UnknownOutcome, "time", buy, client(server.url, ca=CA), timeout=0.1)
    assert len(retries) == 3 and "secret" not in str(retries)


def the_timeout_covers_a_name_lookup(client):
    answer = resolver.names["slow.test"] = threading.Event()
    bazaar = client(Server(host="slow.test").url)
    for _ in range(3):
        failure(UnknownOutcome, "time", buy, bazaar, timeout=0.1)
    until(lambda: "slow.test" in resolver.asked)
    assert resolver.asked.count("slow.test") == 1
    answer.set()
    assert buy(bazaar)


def an_unknown_name_is_retried_only_if_it_can_come_back(client):
    failure(BazaarError, "no name; check the URL", buy, client("http://unknown.test"))
    assert not retries
    resolver.names["busy.test"] = socket.gaierror(socket.EAI_AGAIN, "try again")
    failure(UnknownOutcome, "try again", buy, client("http://busy.test", retry_seconds=0))
    with patch.object(_async_pool, "ADDRESS_CACHE_SECONDS", 0):
        bazaar = client(Server(response(headers="Connection: close\r\n"), host="shop.test").url, retry_seconds=0)
        buy(bazaar)
    del resolver.names["shop.test"]
    failure(UnknownOutcome, "no name", buy, bazaar)


def each_address_of_a_name_is_tried(client):
    resolver.names["two.test"] = ["127.0.0.2", "127.0.0.1"]
    assert buy(client(Server(host="two.test").url)) and not retries


def the_timeout_covers_every_step(client):
    never = threading.Event()
    deaf = Server(lambda _: never.wait(), reads_bodies=False)
    failure(UnknownOutcome, "time", buy, client(deaf.url), HUGE, timeout=0.3)
    with socket.create_server(("127.0.0.1", 0)) as no_handshake:
        url = f"https://127.0.0.1:{no_handshake.getsockname()[1]}"
        failure(UnknownOutcome, "time", buy, client(url, ca=CA), timeout=0.1)

    def endless(connection):
        connection.sendall(CHUNKED)
        while True:
            connection.sendall(b"1\r\n \r\n")

    def trickle(start, part):
        def reply(connection):
            connection.sendall(start)
            while not never.wait(0.03):
                connection.sendall(part)

        return reply

    slow_head = trickle(b"HTTP/1.1 200 OK\r\nX: ", b"x")
    proxied = secure_server().url
    with patch.dict(os.environ, HTTPS_PROXY=Server(slow_head).url):
        failure(UnknownOutcome, "time", buy, client(proxied, ca=CA), timeout=0.1)
    trickles = [slow_head, trickle(CHUNKED + b"1;", b"x"), trickle(b"", b"HTTP/1.1 102 Processing\r\n\r\n")]
    for reply in [b"", response()[:-1], endless, *trickles]:
        # The connection is from a call without a timeout.
        bazaar = client(Server(response(), reply).url)
        buy(bazaar)
        failure(UnknownOutcome, "time", buy, bazaar, timeout=0.1)


def a_silent_frontend_is_left(client):
    for reply in [b"", response()[:-1]]:
        with patch.object(_calls, "SILENCE_SECONDS_MAX", 0.2):
            assert buy(client(Server(reply).url, Server().url))


def a_broken_response_is_retried_with_the_same_key(client):
    complete = response(body=STOCK + b" ")
    broken = [
        b"",
        b"nonsense\r\n\r\n",
        complete[:16],
        complete[:30],
        complete[:-9],
        complete[:-1],
        error(409, "x")[:-9],
    ]
    broken += [CHUNKED + b"9\r\n{", CHUNKED + b"zz\r\n"]
    broken += [response(body=body, headers="Connection: close\r\n") for body in [b"{", b"\xff"]]
    for data in broken:
        for call in [buy, lambda bazaar: bazaar.get_stock("Mug")]:
            retries.clear()
            server = Server(then_hang_up(data), response())
            assert call(client(server.url))["name"] == "Mug" and len(retries) == 1, (data, retries)
            first, second = server.requests
            assert (first.headers, first.body) == (second.headers, second.body)
    # The first attempt may have happened, whatever the second is told.
    server = Server(then_hang_up(b""), response(401, b'{"error":{"kind":"unauthenticated","message":"revoked"}}'))
    failure(UnknownOutcome, "revoked", buy, client(server.url))


def a_batch_of_stock_changes_is_retried_with_the_same_keys(client):
    server = Server(then_hang_up(b""), response(body=b'{"data":[{},{}]}'))
    changes = [{"key": "own"}, {}]
    assert client(server.url).change_stocks({"changes": changes}, key="k") == [{}, {}]
    sent = [json.loads(request.body) for request in server.requests]
    assert sent == [{"changes": [{"key": "own"}, {"key": "k/1"}]}] * 2
    assert changes == [{"key": "own"}, {}]


def a_stream_survives_any_cut(client):
    start = STREAM.replace(b"\r\n\r\n", b"\r\nTransfer-Encoding: chunked\r\n\r\n")
    data = event(1) + b": keep-alive\n\n" + event(2)[:-1]
    for ending, is_paused in itertools.product([b"", b"0\r\n\r\n", b"zz\r\n"], [False, True]):
        has_first = threading.Event()

        def cut(connection, ending=ending, has_first=has_first):
            connection.sendall(start + b"".join(b"1\r\n%c\r\n" % byte for byte in data))
            has_first.wait()
            then_hang_up(ending)(connection)

        server = Server(cut, STREAM + event(2))
        bazaar = client(server.url)
        stream = bazaar.stream_orders()
        assert next(stream) == ("1@c", {"name": "é", "price": Decimal("0.11")})
        has_first.set()
        if is_paused:
            server.wait_until_all_are_closed()
            let_the_loop_read(client)
        # aiohttp does not wake a reader after an invalid chunk.
        with patch.object(_calls, "SILENCE_SECONDS_MAX", 0.3):
            assert next(stream)[0] == "2@c"
        assert "after=1%40c " in server.requests[1].line
        bazaar.close()


def a_stream_that_is_not_utf8_is_read_again(client):
    server = Server(STREAM + event(1).replace("é".encode(), b"\xff"), STREAM + event(1))
    bazaar = client(server.url)
    assert next(bazaar.stream_orders())[1]["name"] == "é" and len(retries) == 1
    bazaar.close()


def a_connection_is_kept_unless_the_frontend_is_unavailable(client):
    for headers_come_first in [False, True]:
        unavailable = error(503, "no_leader")

        def slowly(connection, data=unavailable):
            connection.sendall(data[:-1])
            threading.Timer(0.05, connection.sendall, [data[-1:]]).start()

        server = Server(
            response(), error(409, "price_limit"), slowly if headers_come_first else unavailable, response()
        )
        bazaar = client(server.url)
        buy(bazaar)
        failure(Rejected, "no", buy, bazaar)
        buy(bazaar)
        first, second, third, fourth = (request.connection for request in server.requests)
        assert first is second is third is not fourth


def a_connection_that_the_server_has_closed_costs_no_attempt(client):
    for server in [Server(), secure_server(), Server(response(headers="Connection: close\r\n"))]:
        bazaar = client(server.url, ca=CA, retry_seconds=0)
        for _ in range(3):
            buy(bazaar)
            # The client may have closed it first.
            with suppress(OSError):
                socket.socket.shutdown(server.requests[-1].connection, socket.SHUT_RDWR)
            server.wait_until_all_are_closed()
            let_the_loop_read(client)
    assert not retries


def a_connection_that_was_idle_for_long_is_not_used(client):
    server = Server()
    with patch.object(_transport if client is Bazaar else _async_pool, "IDLE_SECONDS_MAX", 0):
        bazaar = client(server.url)
        assert buy(bazaar) and buy(bazaar) and len(server.accepted) == 2


def threads_get_their_own_responses(client):
    def echo(connection):
        request = next(request for request in reversed(server.requests) if request.connection is connection)
        connection.sendall(response(body=b'{"data":%s}' % request.body))

    server = Server(echo, host="shop.test")
    bazaar = client(server.url)
    with ThreadPoolExecutor(80) as threads:
        assert list(threads.map(lambda number: buy(bazaar, {"n": number})["n"], range(400))) == list(range(400))
    bazaar.close()
    server.wait_until_all_are_closed()


def a_call_that_has_waited_for_its_slot_skips_a_frontend_that_has_failed(client):
    answer = threading.Event()
    failing = Server(lambda connection: answer.wait() and connection.sendall(error(503, "no_leader")))
    bazaar, module = client(failing.url, Server().url), _transport if client is Bazaar else _async_transport
    with patch.object(module, "CALLS_IN_FLIGHT_MAX", 1), ThreadPoolExecutor() as threads:
        calls = [threads.submit(buy, bazaar)]
        until(lambda: failing.requests)
        calls.append(threads.submit(buy, bazaar))
        failure(UnknownOutcome, "other calls are still in flight", buy, bazaar, timeout=0.05)
        answer.set()
        assert all(call.result() for call in calls) and len(failing.requests) == 1


def close_releases_every_connection(client):
    answer = threading.Event()
    server = Server(STREAM + event(1), lambda connection: answer.wait() and connection.sendall(response()), response())
    bazaar, results = client(server.url), []
    unread = bazaar.stream_orders()
    next(unread)
    pending = in_thread(lambda: results.append(buy(bazaar)))
    until(lambda: len(server.requests) == 2)
    buy(bazaar)
    bazaar.close()
    answer.set()
    pending.join()
    server.wait_until_all_are_closed()
    assert results and not list(unread) and not retries


def close_ends_a_stream_that_is_still_connecting(client):
    answer = resolver.names["stuck.test"] = threading.Event()
    proxy = Server(b"")
    os.environ["HTTPS_PROXY"] = proxy.url
    for url, is_stuck in [("http://stuck.test", lambda: resolver.asked), ("https://shop.test", lambda: proxy.requests)]:
        bazaar = client(url)
        with ThreadPoolExecutor() as threads:
            events = threads.submit(list, bazaar.stream_orders())
            until(is_stuck)
            # For asyncio, from another loop.
            bazaar.close() if client is Bazaar else asyncio.run(bazaar.bazaar.close())
            assert events.result() == []
    answer.set()
    assert not retries


def a_refusal_before_the_end_of_the_body_is_read():
    def refuse(connection):
        connection.sendall(response(413, b'{"error":{"kind":"payload_too_large","message":"too large"}}'))
        os.close(connection.detach())
        raise ConnectionError

    failure(BazaarError, "too large", buy, Bazaar(Server(refuse, reads_bodies=False).url, retry_seconds=0), HUGE)


def run_program(code, *arguments):
    done = subprocess.run([sys.executable, "-c", code, *arguments], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr


def an_asyncio_client_that_is_never_closed_leaves_nothing_behind():
    server = Server()
    bazaar = AsyncBazaar(server.url)
    for _ in range(3):
        asyncio.run(buy(bazaar))
        server.wait_until_all_are_closed()
    assert len(bazaar._transport.pools) == 1
    dropped = Awaited(server.url)
    dropped.cycle = dropped
    buy(dropped)
    del dropped
    until(lambda: gc.collect() >= 0 and len(server.ended) == 4)
    run_program(
        """if True:
        import asyncio, gc, sys, stock_bazaar
        bazaar, loop = stock_bazaar.AsyncBazaar(sys.argv[1]), asyncio.new_event_loop()
        loop.run_until_complete(bazaar.get_stock("Mug"))
        loop.close()
        asyncio.run(bazaar.get_stock("Mug"))
        async def main():
            await stock_bazaar.AsyncBazaar(sys.argv[1]).get_stock("Mug")
            gc.collect()
            bazaar = stock_bazaar.AsyncBazaar(sys.argv[1])
            await bazaar.get_stock("Mug")
            async for _ in bazaar.stream_orders():
                break
        asyncio.run(main())""",
        Server(*[response()] * 4, STREAM + event(1)).url,
    )


def a_forked_process_leaves_the_connections_of_its_parent_alone():
    server = Server(tls=tls_context(CLUSTER, "127.0.0.1"))
    run_program(
        """if True:
        import asyncio, gc, os, sys, stock_bazaar
        stock_bazaar._transport.IDLE_SECONDS_MAX = stock_bazaar._calls.IDLE_SECONDS_MAX = 3600
        settings = {"ca": sys.argv[2], "retry_seconds": 0}
        blocking = stock_bazaar.Bazaar(sys.argv[1], **settings)
        assert "aiohttp" not in sys.modules
        bazaar, loop = stock_bazaar.AsyncBazaar(sys.argv[1], **settings), asyncio.new_event_loop()
        blocking.get_stock("parent"), loop.run_until_complete(bazaar.get_stock("parent"))
        if not (child := os.fork()):
            blocking.get_stock("child"), asyncio.run(bazaar.get_stock("child"))
            blocking.close(), asyncio.run(bazaar.close()), gc.collect()
            loop.run_until_complete(asyncio.sleep(0.01))
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        blocking.get_stock("parent"), loop.run_until_complete(bazaar.get_stock("parent"))""",
        server.url,
        CA,
    )
    connections = [request.connection for request in server.requests]
    assert connections[:2] == connections[4:] and len(set(connections)) == 4


def end_hung_test(_, frame):
    traceback.print_stack(frame)
    os._exit(1)


def run(test, *client):
    name = " ".join(item.__name__ for item in [test, *client])
    if all(word in name for word in sys.argv[1:]):
        print(name, flush=True)
        signal.alarm(60)
        retries.clear()
        resolver.asked.clear()
        resolver.names = {"shop.test": ["127.0.0.1"], "proxy.test": ["127.0.0.1"]}
        with patch.dict(os.environ):
            test(*client)
        assert not complaints, complaints


CLUSTER.cert_pem.write_to_path(CA)
PUBLIC.cert_pem.write_to_path("public-ca.pem")
os.environ["SSL_CERT_FILE"] = "public-ca.pem"
for variable in [name for name in os.environ if name.lower().endswith("_proxy")]:
    del os.environ[variable]
logging.getLogger("stock_bazaar").addFilter(lambda record: retries.append(record.getMessage()))
logging.getLogger("asyncio").addFilter(lambda record: complaints.append(record.getMessage()))
# These limits must not mask a missing timeout or a broken `close`, or expire on a busy machine.
_calls.SILENCE_SECONDS_MAX = _sockets.CONNECT_SECONDS_MAX = _async_pool.CONNECT_SECONDS_MAX = 3600
_transport.IDLE_SECONDS_MAX = _async_pool.IDLE_SECONDS_MAX = 3600
signal.signal(signal.SIGALRM, end_hung_test)
in_thread(loop.run_forever)
for test in [
    money_stays_exact,
    a_whole_decimal_is_sent_as_an_integer,
    a_request_arrives_as_it_was_written,
    a_redirect_is_not_followed,
    an_interim_response_is_skipped,
    a_wrong_certificate_fails_at_once,
    a_handshake_that_is_cut_or_stalls_has_sent_nothing,
    a_server_that_wants_a_client_certificate_fails_at_once,
    a_proxy_gets_its_password_and_never_the_token,
    a_proxy_and_a_frontend_each_need_their_own_authority,
    only_remote_requests_with_tls_use_the_proxy,
    a_proxy_is_retried_unless_it_refuses,
    the_timeout_covers_a_name_lookup,
    an_unknown_name_is_retried_only_if_it_can_come_back,
    each_address_of_a_name_is_tried,
    the_timeout_covers_every_step,
    a_silent_frontend_is_left,
    a_broken_response_is_retried_with_the_same_key,
    a_batch_of_stock_changes_is_retried_with_the_same_keys,
    a_stream_survives_any_cut,
    a_stream_that_is_not_utf8_is_read_again,
    a_connection_is_kept_unless_the_frontend_is_unavailable,
    a_connection_that_the_server_has_closed_costs_no_attempt,
    a_connection_that_was_idle_for_long_is_not_used,
    threads_get_their_own_responses,
    a_call_that_has_waited_for_its_slot_skips_a_frontend_that_has_failed,
    close_releases_every_connection,
    close_ends_a_stream_that_is_still_connecting,
]:
    run(test, Bazaar)
    run(test, Awaited)
run(a_refusal_before_the_end_of_the_body_is_read)
run(an_asyncio_client_that_is_never_closed_leaves_nothing_behind)
run(a_forked_process_leaves_the_connections_of_its_parent_alone)
