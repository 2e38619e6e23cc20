"""Kills the example shop and its worker at every line of each kind of purchase. Then checks that its money equals the
tickets and their shipping, and that every customer has paid the amount that the page showed.

packages.rs runs this with the URL of a frontend and that of the catalog, and kills leaders meanwhile.
"""

import itertools
import os
import re
import secrets
import signal
import subprocess
import sys
import time
import traceback
from collections import Counter
from decimal import Decimal
from pathlib import Path
from unittest.mock import patch

import shop
from checkout import SHIPPING, Checkout
from payments import Payments, run_sql
from stock_bazaar import Bazaar, Rejected, ResponseInfo

# More than any step executes.
LINES_MAX = 200
EXAMPLE = os.path.dirname(shop.__file__)
bazaar, catalog = Bazaar(sys.argv[1], retry_seconds=120), Bazaar(sys.argv[2], retry_seconds=120)
payments = Payments(Path("payments.sqlite"))
checkout = Checkout(bazaar, payments, Path("shop.sqlite"), 3600)
app = shop.create_app(checkout)
shown = {}


class Buyer:
    def __init__(self):
        self.browser, self.attempt = app.test_client(), secrets.token_hex(12)
        self.browser.set_cookie("visitor", self.attempt)
        self.account = shop.account_of(self.attempt)

    def click(self, action, card="good"):
        response = self.browser.post(f"/purchases/{self.attempt}/{action}", data={"quantity": 2, "card": card})
        assert response.status_code == 303, response

    def read(self, pattern):
        return wait_until(lambda: re.search(pattern, self.browser.get("/").text))

    def purchase(self):
        return checkout.purchases(self.account)[0]


def wait_until(condition):
    deadline = time.monotonic() + 300
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return result


def in_new_process(step, buyer, last_line=None):
    """Takes a step in another process, which is killed before this line of the example. Returns its pid."""
    if pid := os.fork():
        return pid
    lines = itertools.count()

    def trace(frame, event, _):
        if event == "line" and next(lines) == last_line:
            os.kill(os.getpid(), signal.SIGKILL)
        # A statement of SQL is atomic, so the lines before and after it are enough.
        return trace if frame.f_code.co_filename.startswith(EXAMPLE) and frame.f_code is not run_sql.__code__ else None

    try:
        sys.settrace(trace)
        step(buyer)
        os._exit(0)
    finally:
        traceback.print_exc()
        os._exit(1)


def was_killed(pid):
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert code in (0, -signal.SIGKILL), code
    return code != 0


def click(*what):
    return lambda buyer: buyer.click(*what)


def reserve(buyer):
    """Reserves, and reads the amount on the page."""
    buyer.click("reserve")
    shown[buyer.purchase().payment.id] = Decimal(buyer.read(r"Pay \$([0-9.]+)")[1])


def pay_and_leave(card):
    return lambda buyer: payments.pay(buyer.purchase().payment.id, card)


def change_hold(buyer):
    lines = [{"name": "Ticket", "type": "buy", "quantity": 5}]
    bazaar.change_basket(buyer.purchase().basket["id"], {"lines": lines})


def shorten_hold(buyer):
    bazaar.change_basket(buyer.purchase().basket["id"], {"hold_seconds": 1})


def await_expiry(buyer):
    wait_until(lambda: buyer.purchase().basket["state"] == "expired")


def box_office(quantity):
    return lambda buyer: bazaar.return_order(buyer.purchase().basket["orders"][0], {"quantity": quantity})


def ask_and_crash(buyer):
    run_sql(checkout.file, "UPDATE purchases SET refund = 'asked' WHERE attempt = ?", buyer.attempt)


def work(_):
    checkout.work()


def is_idle():
    notices = run_sql(payments.file, "SELECT id FROM payments WHERE notice_due NOT NULL")
    return not notices and not run_sql(checkout.file, "SELECT attempt FROM purchases WHERE refund = 'asked'")


# A hold takes a second to expire, so these buyers wait together.
late = [Buyer() for _ in range(70)]
for buyer in late:
    reserve(buyer)
    shorten_hold(buyer)

# The buyers, what happens first, the step that is interrupted, and its result.
new = iter(Buyer, None)
STORIES = [
    (new, [], click("reserve"), "held"),
    (new, [reserve], click("pay"), "sold"),
    (new, [reserve, click("pay")], click("refund"), "ended"),
    (new, [reserve, pay_and_leave("good")], work, "sold"),
    (new, [reserve, pay_and_leave("declined")], work, "ended"),
    (new, [reserve, change_hold, pay_and_leave("good")], work, "ended"),
    (late, [await_expiry, pay_and_leave("good")], work, "ended"),
    (new, [reserve, click("pay"), box_office(1), ask_and_crash], work, "ended"),
]
kills, interrupted = Counter(), 0
for buyers, earlier, step, state in STORIES:
    for line, buyer in zip(range(LINES_MAX), buyers):
        for prepare in earlier:
            prepare(buyer)
        if not was_killed(in_new_process(step, buyer, line)):
            break
        kills["worker" if step is work else "shop"] += 1
        if kills.total() % 20 == 0:
            print(".", flush=True)
        interrupted += not is_idle()
        # The price changes while the shop is down.
        catalog.change_stock({"action": "set", "name": "Ticket", "price": 50 + kills.total()})
        # Every other step is repeated twice at once. The other buyers never come back, and depend on the worker.
        if line % 2:
            assert not any([was_killed(pid) for pid in [in_new_process(step, buyer) for _ in range(2)]])
        wait_until(lambda: checkout.work() or is_idle())
        assert not (line % 2 or step is work) or buyer.purchase().state == state, (line, buyer.purchase())
    else:
        raise AssertionError("a step has more lines than were tried")
assert interrupted > 0

# The box office has taken all tickets back. And the worker runs as a program of its own.
returned, absent = Buyer(), Buyer()
for step in [reserve, click("pay"), box_office(2), click("refund"), click("refund")]:
    step(returned)
returned.read("returned the tickets")
reserve(absent)
pay_and_leave("good")(absent)
command = [sys.executable, shop.__file__, "--only", "worker", "--data", ".", "--url", sys.argv[1]]
with subprocess.Popen(command) as worker:
    try:
        wait_until(is_idle)
    finally:
        worker.kill()
assert absent.purchase().state == "sold"

kept, owned = Counter(), Counter()
charges = {id: Decimal(amount) for id, amount in run_sql(payments.file, "SELECT id, amount FROM charges")}
refunds = {id: Decimal(amount) for id, amount in run_sql(payments.file, "SELECT id, amount FROM refunds")}
assert all(amount == shown[id] for id, amount in charges.items())
for account, id in run_sql(checkout.file, "SELECT account, payment FROM purchases"):
    kept[account] += charges.get(id, 0) - refunds.get(id, 0)
for order in bazaar.list_orders(name="Ticket"):
    owned[order["account"]] += order["price"] * order["quantity"] * (1 if order["type"] == "buy" else -1)
shipping = Counter({account: SHIPPING for account in +owned})
assert kept == owned + shipping and kept.total() == sum(charges.values()) - sum(refunds.values())

# A worker whose token has another name may not return the tickets. It must leave the request to the other processes.
ask_and_crash(absent)
forbidden = Rejected("another token", ResponseInfo("", {}), {"kind": "forbidden"})
with patch.object(bazaar, "return_basket", side_effect=forbidden):
    checkout.work()
assert absent.purchase().state == "returning"

# A customer who has sold a ticket gets a message and no refund, and the shop stops trying.
catalog.change_stock({"action": "set", "name": "Ticket", "sellers": "owners"})
bazaar.create_order({"name": "Ticket", "type": "sell", "quantity": 1, "account": absent.account})
wait_until(lambda: checkout.work() or is_idle())
absent.read("cannot take these tickets back")
assert not absent.purchase().payment.refunded

# A payment that was refunded before its notice arrived buys nothing.
buyer = Buyer()
reserve(buyer)
pay_and_leave("good")(buyer)
payments.refund(buyer.purchase().payment.id)
checkout.work()
assert buyer.purchase().basket["state"] == "cancelled"

# A hold that somebody else has changed and confirmed is not refunded.
buyer = Buyer()
reserve(buyer)
change_hold(buyer)
bazaar.confirm_basket(buyer.purchase().basket["id"])
buyer.click("pay")
buyer.click("refund")
assert buyer.purchase().state == "paying"
print(f"kills: {dict(kills)}; {interrupted} left work undone; {len(charges)} charges, {len(refunds)} refunds")
print(f"kept {kept.total()}, tickets worth {owned.total()}, shipping {shipping.total()}")
