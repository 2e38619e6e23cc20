"""usage: stand_in.py FRONTEND_URL

A proxy in front of a real frontend. It prints its own URL, and serves until it is killed.

It simulates a newer server that adds everything "API stability" in docs/reference/http.md allows:

- Every JSON object of a response has the field `later`.
- Event 2 has the type `stock_audited`, and only the fields that all events have. This holds in lists and in streams.
- The kind `price_limit` is called `price_moved`. To get it, buy with a `limit_price` of 0.01.
- The state `cancelled` of a basket is called `archived`.
- `X-Cache` has the value `nearby`, and each event of a stream begins with a comment.

It also misbehaves on request. Replace the star with a unique string for each experiment:

- The first change with the key `silent-once-*` gets no response and is not forwarded. Retries are forwarded.
- A change with the key `overloaded-*` always gets 503.
- A lookup of the stock `Silent-*` never gets a response.
- A lookup of `Slow-*` returns the stock S1 late. It waits until 64 lookups of this name have arrived, but at most for
  10 seconds, and then for another half second. This gives a client time to send all that it would send at once.
- A lookup of `Calls-NAME`, such as `Calls-Slow-1`, returns the stock S1 with another `quantity`. That is the largest
  number of lookups of the stock NAME that have waited for their responses at once.
- A lookup of `Connections-NAME` likewise gives the number of connections that have asked for the stock NAME.
- The list of the orders of the stock `Restored` has those of S1, one on each page. Its pages name another cluster, as
  if the cluster were restored after each.
"""

import json
import re
import sys
import threading
import time
from collections import Counter, defaultdict
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

FRONTEND = urlsplit(sys.argv[1]).netloc
RENAMED = {("kind", "price_limit"): "price_moved", ("state", "cancelled"): "archived"}
OVERLOADED = {"code": 503, "kind": "overloaded", "message": "the leader is overloaded", "outcome": "unknown"}

# The condition guards the four collections below it.
changed = threading.Condition()
silenced_keys = set()
connections = defaultdict(set)
calls = Counter()
most_calls = Counter()


def later_object(fields):
    for (name, value), later_value in RENAMED.items():
        if fields.get(name) == value:
            fields[name] = later_value
    if "changes" in fields and fields.get("number") == 2:
        fields = {"number": 2, "time": fields["time"], "type": "stock_audited", "changes": fields["changes"]}
    return {**fields, "later": {"values": [1.5, "two", None]}}


def later_json(text):
    # A float would lose precision, so decimals pass through as marked strings.
    value = json.loads(text, object_hook=later_object, parse_float=lambda digits: f"decimal:{digits}")
    return re.sub(r'"decimal:([^"]*)"', r"\1", json.dumps(value))


def later_event(lines):
    """Takes the lines of one server-sent event, and returns its text."""
    fields = {name: value.strip() for name, _, value in (line.partition(":") for line in lines)}
    if fields.get("data", "").startswith("{"):
        fields["data"] = later_json(fields["data"])
        if json.loads(fields["data"]).get("type") == "stock_audited":
            fields["event"] = "stock_audited"
    return ": a later comment\n" + "".join(f"{name}: {value}\n" for name, value in fields.items()) + "\n"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def handle(self):
        # Clients hang up when they time out.
        with suppress(OSError, HTTPException):
            super().handle()

    def do_GET(self):
        if "name=Restored" in self.path:
            path = re.sub(r"limit=\d+", "limit=1", self.path.replace("name=Restored", "name=S1"))
            return self.forward(path, cluster_id="earlier")
        name = urlsplit(self.path).path.removeprefix("/stocks/")
        if name.startswith("Calls-"):
            return self.forward("/stocks/S1", quantity=most_calls[name.removeprefix("Calls-")])
        if name.startswith("Connections-"):
            return self.forward("/stocks/S1", quantity=len(connections[name.removeprefix("Connections-")]))
        if not name.startswith(("Silent-", "Slow-")):
            return self.forward(self.path)
        with changed:
            connections[name].add(self)
            calls[name] += 1
            most_calls[name] = max(most_calls[name], calls[name])
            changed.notify_all()
        if name.startswith("Silent-"):
            return self.stay_silent()
        with changed:
            changed.wait_for(lambda: most_calls[name] >= 64, timeout=10)
        time.sleep(0.5)
        # Count down before the response, which lets the client send its next call.
        with changed:
            calls[name] -= 1
        self.forward("/stocks/S1")

    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        key = self.headers.get("Idempotency-Key", "").strip('"')
        with changed:
            is_silent = key.startswith("silent-once-") and key not in silenced_keys
            silenced_keys.add(key)
        if is_silent:
            self.stay_silent()
        elif key.startswith("overloaded-"):
            self.respond(503, {"content-type": "application/json"}, json.dumps({"error": OVERLOADED}).encode())
        else:
            self.forward(self.path, body)

    def stay_silent(self):
        """Returns when the client hangs up."""
        self.close_connection = True
        self.rfile.read()

    def forward(self, path, body=None, quantity=None, cluster_id=None):
        headers = {name: value for name, value in self.headers.items() if name.lower() != "accept-encoding"}
        with closing(HTTPConnection(FRONTEND)) as frontend:
            frontend.request(self.command, path, body, headers)
            response = frontend.getresponse()
            headers = {name.lower(): value for name, value in response.getheaders()}
            for name in ["content-length", "transfer-encoding", "connection"]:
                headers.pop(name, None)
            if "x-cache" in headers:
                headers["x-cache"] = "nearby"
            if cluster_id:
                headers["x-cluster-id"] = cluster_id
            if headers.get("content-type", "").startswith("text/event-stream"):
                return self.forward_stream(response, headers)
            body = response.read()
        if quantity is not None:
            body = re.sub(rb'"quantity":\d+', b'"quantity":%d' % quantity, body)
        if body and "json" in headers.get("content-type", "") and path != "/openapi.json":
            body = later_json(body).encode()
        self.respond(response.status, headers, body)

    def forward_stream(self, response, headers):
        self.send_head(200, {**headers, "connection": "close"})
        lines = []
        for line in response:
            if line.strip():
                lines.append(line.decode())
            else:
                self.wfile.write(later_event(lines).encode())
                lines = []

    def respond(self, status, headers, body):
        self.send_head(status, {**headers, "content-length": len(body)})
        self.wfile.write(body)

    def send_head(self, status, headers):
        self.send_response_only(status)
        for name, value in headers.items():
            self.send_header(name, str(value))
        self.end_headers()


class Server(ThreadingHTTPServer):
    request_queue_size = 1024


with Server(("127.0.0.1", 0), Handler) as server:
    print(f"http://127.0.0.1:{server.server_port}", flush=True)
    server.serve_forever()
