"""Kills the example shop at every line of each kind of purchase, and then checks that its money equals the tickets.

packages.rs runs this with the URL of a frontend, and kills leaders meanwhile.
"""

import os
import signal
import sqlite3
import subprocess
import sys
import time
import traceback
import uuid
from collections import Counter
from contextlib import closing
from decimal import Decimal
from pathlib import Path

import shop
from checkout import Checkout
from payments import Payments
from stock_bazaar import Bazaar

# More than any request executes.
LINES = 130
EXAMPLE = os.path.dirname(shop.__file__)
bazaar = Bazaar(sys.argv[1], retry_seconds=120)
checkout = Checkout(bazaar, Payments(Path("payments.sqlite")), Path("shop.sqlite"), 3600)
app = shop.create_app(checkout)


class Buyer:
    def __init__(self):
        self.browser, self.id = app.test_client(), uuid.uuid4()
        self.browser.set_cookie("visitor", str(self.id))

    def click(self, action, card="good"):
        response = self.browser.post(f"/purchases/{self.id}/{action}", data={"quantity": 2, "card": card})
        assert response.status_code == 303, response

    def purchase(self):
        return next(iter(checkout.purchases(shop.account_of(str(self.id)))), None)


def in_new_shop(buyer, click, last_line=None):
    """Handles a click in another process, which is killed before this line of the example. Returns its pid."""
    if pid := os.fork():
        return pid
    lines = iter(range(10**6))

    def trace(frame, event, _):
        if event == "line" and next(lines) == last_line:
            os.kill(os.getpid(), signal.SIGKILL)
        return trace if frame.f_code.co_filename.startswith(EXAMPLE) else None

    try:
        sys.settrace(trace)
        buyer.click(*click)
        os._exit(0)
    finally:
        traceback.print_exc()
        os._exit(1)


def was_killed(pid):
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert code in (0, -signal.SIGKILL), code
    return code != 0


def wait_until(condition):
    deadline = time.monotonic() + 300
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def rows(file, sql):
    with closing(sqlite3.connect(file, timeout=30)) as database:
        return database.execute(sql).fetchall()


FIVE = {"lines": [{"name": "Ticket", "type": "buy", "quantity": 5}]}
# The earlier clicks, a change of the hold behind the shop's back, the click that is interrupted, and its result.
STORIES = [
    ([], None, ["reserve"], "held"),
    (["reserve"], None, ["pay"], "sold"),
    (["reserve"], None, ["pay", "declined"], "ended"),
    (["reserve"], {"hold_seconds": 1}, ["pay"], "ended"),
    (["reserve"], FIVE, ["pay"], "ended"),
    (["reserve", "pay"], None, ["refund"], "ended"),
]
kills, expected = 0, []
for earlier, change, click, state in STORIES:
    buyers = [Buyer() for _ in range(LINES)]
    for buyer in buyers:
        for action in earlier:
            buyer.click(action)
        if change:
            bazaar.change_basket(buyer.purchase().basket, change)
    if change and "hold_seconds" in change:
        wait_until(lambda: bazaar.get_basket(buyers[-1].purchase().basket)["state"] == "expired")
    for line, buyer in enumerate(buyers):
        if not was_killed(in_new_shop(buyer, click, line)):
            break
        kills += 1
        if kills % 5 == 0:
            print(".", flush=True)
        # Every other buyer never comes back. The others click twice at once, and then a third time.
        if line % 2:
            assert not any([was_killed(pid) for pid in [in_new_shop(buyer, click) for _ in range(2)]])
            buyer.click(*click)
            expected.append((buyer, state))
    else:
        raise AssertionError(f"{click} has more lines than were tried")

unfinished = "SELECT key FROM purchases WHERE state NOT IN ('held', 'sold', 'ended')"
interrupted = len(rows("shop.sqlite", unfinished))
assert interrupted > 0
with subprocess.Popen([sys.executable, shop.__file__, "--port", "0", "--data", ".", "--url", sys.argv[1]]) as server:
    try:
        wait_until(lambda: not rows("shop.sqlite", unfinished))
    finally:
        server.kill()
assert all(buyer.purchase().state == state for buyer, state in expected)

kept, owned, shown = Counter(), Counter(), Counter()
charges = rows("payments.sqlite", "SELECT key, amount FROM charges WHERE amount NOT NULL")
refunds = rows("payments.sqlite", "SELECT key, '-' || amount FROM refunds")
for key, amount in charges + refunds:
    kept[key.split("/")[0]] += Decimal(amount)
for order in bazaar.list_orders(name="Ticket"):
    owned[order["account"]] += order["price"] * order["quantity"] * (1 if order["type"] == "buy" else -1)
for account, total in rows("shop.sqlite", "SELECT account, total FROM purchases WHERE state = 'sold'"):
    shown[account] += Decimal(total)
assert kept == owned == shown, (kept - owned, owned - kept)

# A hold that somebody else has changed and confirmed is not refunded.
buyer = Buyer()
buyer.click("reserve")
bazaar.confirm_basket(bazaar.change_basket(buyer.purchase().basket, FIVE)["id"])
buyer.click("pay")
assert len(rows("payments.sqlite", "SELECT key FROM refunds")) == len(refunds)
print(f"{kills} kills, {interrupted} resumed, {len(charges)} charges, {len(refunds)} refunds")
print(f"kept {kept.total()}, tickets worth {owned.total()}")
