"""Compares the answers to trades with the orders and quantities of the service."""

import http.client
import json
import time

PAGE_ORDERS = 1_000
# Reads can fail during an election.
TRIES = 40
ANSWER_TIMEOUT_S = 15


def get_json(address, path, tries=TRIES):
    """Sends a GET request and returns status and JSON; retries while the service is unavailable."""
    for turn in range(tries):
        connection = http.client.HTTPConnection(*address, timeout=ANSWER_TIMEOUT_S)
        try:
            connection.request("GET", path)
            answer = connection.getresponse()
            body = answer.read()
            if answer.status in (200, 404):
                return answer.status, json.loads(body)
        except (OSError, http.client.HTTPException) as error:
            body = repr(error)
        finally:
            connection.close()
        if turn + 1 < tries:
            time.sleep(0.25)
    raise RuntimeError(f"GET {path} failed at {address}: {body}")


class Ledger:
    """The orders and quantities that the service must have according to its answers."""

    def __init__(self, public):
        self.public = public
        # Orders in answers, by number: their key and effect, if known.
        self.acknowledged = {}
        # Requests with an unknown outcome, by key.
        self.unknown = {}
        # Stocks whose quantity changed by an unknown amount.
        self.uncertain = set()
        self.orders = self.restocks = 0
        self.last = 0
        for _ in self.new_orders():
            pass
        self.stocks = self.quantities()

    def quantities(self):
        """The quantities in the service."""
        return {stock["name"]: stock["quantity"] for stock in get_json(self.public, "/stocks")[1]["data"]}

    def new_orders(self):
        """The orders since the last call."""
        while True:
            page = get_json(self.public, f"/orders?after={self.last}&limit={PAGE_ORDERS}")[1]["data"]
            yield from page
            if not page:
                return
            self.last = page[-1]["number"]

    def record(self, case, exchange):
        """Records the outcome of a case."""
        requests = {one.request_id: one for one in case.requests()}
        for answer in exchange.answers:
            request = requests.pop(answer.request_id, None)
            is_known = request is not None and not (case.is_changed and request is case.request)
            self.record_answer(answer, request if is_known else None)
            if request is not None and answer.status == 504:
                self.unknown[request.key] = request
        for request in requests.values():
            # If the connection was read to its end, every executed request has an answer.
            was_read = case.ending in ("half", "open") and exchange.end == "closed"
            is_refused = request is case.request and case.executed == "never"
            if request.key and not was_read and not is_refused:
                self.unknown[request.key] = request

    def record_answer(self, answer, request):
        """Records the effect that an answer reports."""
        data = data_in(answer)
        number = number_in(answer)
        if number is not None:
            self.acknowledged[number] = (request.key, request.change) if request else ("", None)
        elif set(data) == {"name", "stock_version", "shortfall"}:
            self.restocks += 1
            if request:
                self.add(request.change[1], request.change[2])
            else:
                self.uncertain.add(data["name"])

    def add(self, stock, quantity):
        """Adds to the quantity of a stock."""
        self.stocks[stock] = self.stocks.get(stock, 0) + quantity

    def compare(self):
        """Compares orders and quantities; returns problems as pairs of a key and a text."""
        problems = self.check_orders()
        for number, (key, _) in self.acknowledged.items():
            problems.append((key, f"order {number} was acknowledged but does not exist"))
        self.acknowledged = {}
        differing = self.differing()
        if differing:
            # Requests of closed connections may still be in progress.
            time.sleep(1)
            problems += self.check_orders()
            differing = self.differing()
        self.stocks, self.uncertain = self.quantities(), set()
        return problems + differing

    def check_orders(self):
        """Checks the orders since the last call."""
        problems = []
        for order in self.new_orders():
            problems += self.check_order(order)
            self.add(order["name"], order["quantity"] * (1 if order["type"] == "sell" else -1))
            self.orders += 1
        return problems

    def check_order(self, order):
        """Checks that an order belongs to a request."""
        key, change = self.acknowledged.pop(order["number"], (None, None))
        if key is None:
            return [] if order["key"] in self.unknown else [(order["key"], f"no request explains the order {order}")]
        fields = ("trade", order["name"], order["type"], order["quantity"])
        if change is None or (order["key"] == key and fields == change):
            return []
        return [(key, f"the request {change} created the order {order}")]

    def differing(self):
        """Stocks whose quantity does not match the answers."""
        for key in [key for key, request in self.unknown.items() if request.change[0] == "restock"]:
            if get_json(self.public, f"/orders/by-key/{key}")[0] == 200:
                request = self.unknown.pop(key)
                self.add(request.change[1], request.change[2])
        quantities = self.quantities()
        differing = {name: quantities.get(name) for name in self.stocks if quantities.get(name) != self.stocks[name]}
        return [
            ("", f"{name} has quantity {quantity}, expected {self.stocks[name]} from the answers")
            for name, quantity in differing.items()
            if name not in self.uncertain
        ]


def number_in(answer):
    """The order number in an answer to a trade, or None."""
    data = data_in(answer)
    return data.get("transaction_number", data.get("order_no"))


def data_in(answer):
    """The data of a successful answer, in the current or a legacy form."""
    if answer.status != 200 or not answer.body.startswith(b"{"):
        return {}
    body = json.loads(answer.body)
    data = body.get("data", body)
    data = data[0] if isinstance(data, list) and data else data
    return data if isinstance(data, dict) else {}
