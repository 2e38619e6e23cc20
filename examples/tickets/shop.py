"""A ticket shop. The bazaar knows who holds and owns what; this server adds a waiting list and pretended payments."""

import argparse
import hashlib
import json
import math
import re
import threading
import time
import uuid
from datetime import datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from stock_bazaar import Bazaar, BazaarError, FeedReset, Rejected

LINE = {"name": "Ticket", "type": "buy", "quantity": 1}


class Shop:
    def __init__(self, bazaar, hold_seconds):
        self.bazaar, self.hold_seconds = bazaar, hold_seconds
        self.lock = threading.RLock()
        self.waiting = []  # Visitors, in the order of their arrival.
        self.paying = set()  # Visitors whose payment is on its way.
        self.billed = set()  # The keys of holds for which a payment has begun.
        self.messages = {}

    def state(self, visitor):
        stock = self.bazaar.get_stock("Ticket")
        hold = self.hold_of(visitor)
        orders = self.bazaar.list_orders(name="Ticket", account=visitor)
        waiting = list(self.waiting)
        return {
            "available": stock["quantity"],
            "price": str(stock["price"]),
            "seconds": hold and max(0, math.ceil(seconds_left(hold))),
            "place": waiting.index(visitor) + 1 if visitor in waiting else None,
            "paying": visitor in self.paying,
            "tickets": [{"number": one["number"], "basket": one["basket"]} for one in orders if one.get("returned") == 0],
            "message": self.messages.get(visitor, ""),
        }

    def hold_of(self, visitor):
        return next(self.bazaar.list_baskets(account=visitor), None)

    def reserve(self, visitor):
        """Everybody goes through the waiting list, so that nobody can overtake it."""
        with self.lock:
            if visitor not in self.waiting and not self.hold_of(visitor):
                self.messages.pop(visitor, None)
                self.waiting.append(visitor)
            self.serve_waiting()

    def serve_waiting(self):
        with self.lock:
            while self.waiting and self.bazaar.get_stock("Ticket")["quantity"] > 0:
                visitor = self.waiting[0]
                try:
                    self.bazaar.create_basket({"account": visitor, "hold_seconds": self.hold_seconds, "lines": [LINE]})
                except Rejected as rejected:
                    [line] = rejected.error.get("lines", [rejected.error])
                    if line["kind"] == "insufficient_quantity":
                        return
                    self.messages[visitor] = f"You cannot have a ticket: {line['message']}."
                self.waiting.pop(0)

    def follow_events(self):
        """An expiry, a cancellation, a refund and a delivery all free tickets in the same way."""
        while True:
            try:
                for _, event in self.bazaar.stream_events():
                    if any(one["name"] == "Ticket" and one["on_hand"] > one["held"] for one in event["changes"]):
                        self.serve_waiting()
            except FeedReset:
                pass  # The cluster was restored from a backup. Read it again.

    def start_payment(self, visitor, result):
        with self.lock:
            hold = self.hold_of(visitor)
            if not hold or hold["key"] in self.billed:
                return
            self.billed.add(hold["key"])
            self.paying.add(visitor)
        threading.Thread(target=self.pay, args=(visitor, hold, result), daemon=True).start()

    def pay(self, visitor, hold, result):
        try:
            time.sleep(0.5)
            while result == "late" and self.bazaar.get_basket(hold["id"])["state"] == "held":
                time.sleep(0.5)
            self.messages[visitor] = self.payment_failed(hold) if result == "fail" else self.payment_arrived(hold)
        finally:
            self.paying.discard(visitor)

    def cancel(self, hold):
        try:
            self.bazaar.cancel_basket(hold["id"])
        except Rejected:
            pass  # It has expired meanwhile.

    def payment_failed(self, hold):
        self.cancel(hold)
        return "Your payment failed, so we have released the ticket."

    def payment_arrived(self, hold):
        try:
            self.bazaar.confirm_basket(hold["id"])
            return "Thank you. Here is your ticket."
        except Rejected as rejected:
            if rejected.kind != "hold_expired":  # For example, a count has found fewer tickets.
                self.cancel(hold)
                return f"The ticket is gone. We have sent {hold['total']} back."
        body = {"account": hold["account"], "lines": [{**LINE, "limit_price": hold["total"]}]}
        try:
            with self.lock:
                self.serve_waiting()
                # With this key, a repeated notice of the payment would not buy a second ticket.
                change = hold["total"] - self.bazaar.create_basket(body, key=f"late-{hold['id']}")["total"]
            return "Your payment was late, but a ticket was left." + (f" We have sent {change} back." if change else "")
        except Rejected:
            return f"Your payment was late, and the ticket is gone. We have sent {hold['total']} back."

    def refund(self, visitor, basket):
        # The bazaar trusts this server, so the server must check whose ticket it is.
        found = self.bazaar.get_basket(basket)
        if found.get("account") == visitor and found["state"] == "confirmed":
            returned = self.bazaar.return_basket(basket, key=f"refund-{basket}")
            self.messages[visitor] = f"We have sent {-returned['total']} back."


def seconds_left(hold):
    return datetime.fromisoformat(hold["expires"]).timestamp() - time.time()


class Handler(BaseHTTPRequestHandler):
    def visitor(self):
        """The account is the hash of a random cookie, because accounts are no secret, and are kept for ever."""
        found = re.search(r"\bvisitor=([0-9a-f]{32})\b", self.headers.get("Cookie", ""))
        self.cookie = found[1] if found else uuid.uuid4().hex
        return hashlib.sha256(self.cookie.encode()).hexdigest()

    def do_GET(self):
        visitor = self.visitor()
        if self.path == "/state":
            self.respond("application/json", json.dumps(self.server.shop.state(visitor)))
        else:
            self.respond("text/html", Path(__file__).with_name("index.html").read_text("utf-8"))

    def do_POST(self):
        shop, visitor = self.server.shop, self.visitor()
        try:
            match self.path.split("/")[1:]:
                case ["reserve"]:
                    shop.reserve(visitor)
                case ["pay" | "late" | "fail" as result]:
                    shop.start_payment(visitor, result)
                case ["refund", basket] if basket.isdecimal():
                    shop.refund(visitor, int(basket))
                case _:
                    return self.send_error(404)
        except BazaarError as error:
            shop.messages[visitor] = f"That did not work: {error}."
        self.respond("text/plain", "")

    def respond(self, media_type, text):
        self.send_response(200)
        self.send_header("Content-Type", f"{media_type}; charset=utf-8")
        self.send_header("Set-Cookie", f"visitor={self.cookie}; Path=/; HttpOnly; SameSite=Strict")
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


def main():
    parser = argparse.ArgumentParser(description="A ticket shop")
    parser.add_argument("--url", nargs="+", default=["http://127.0.0.1:8080"], help="the frontends")
    parser.add_argument("--port", type=int, default=8000)
    parser.add_argument("--hold-seconds", type=int, default=30)
    options = parser.parse_args()
    server = ThreadingHTTPServer(("127.0.0.1", options.port), Handler)
    # It never gives up, so no outcome stays unknown.
    server.shop = Shop(Bazaar(*options.url, retry_seconds=math.inf), options.hold_seconds)
    threading.Thread(target=server.shop.follow_events, daemon=True).start()
    print(f"open http://127.0.0.1:{server.server_port}/", flush=True)
    try:
        server.serve_forever()
    except KeyboardInterrupt:
        pass


if __name__ == "__main__":
    main()
