"""Kills the example shop and its worker at every line of each kind of purchase. Then checks that its money equals the
tickets and their shipping, and that every customer has paid the amount that the page showed.

packages.rs runs this with the URL of a frontend and that of the catalog, and kills leaders meanwhile.
"""

import dis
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
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from unittest.mock import patch

import checkout
import payments
import shop
from payments import run_sql
from purchases import Purchases
from stock_bazaar import Bazaar, Rejected, ResponseInfo

# More than any step executes.
LINES_MAX = 200
EXAMPLE = os.path.dirname(shop.__file__)
bazaar, catalog = Bazaar(sys.argv[1], retry_seconds=120), Bazaar(sys.argv[2], retry_seconds=120)
checkout.bazaar = bazaar
purchases = Purchases(Path("shop.sqlite"))
app = shop.create_app(purchases)
forbidden = Rejected("another token", ResponseInfo("", {}), {"kind": "forbidden"})
shown = {}
# Each killed process adds the file and the line that it was about to run.
KILLED_AT = Path("killed-at.txt")


class Buyer:
    def __init__(self):
        self.browser, self.attempt = app.test_client(), secrets.token_hex(12)
        self.browser.set_cookie("visitor", self.attempt)
        self.account, self.replaces = shop.account_of(self.attempt), ""

    def click(self, action, card="good"):
        form = {"quantity": 2, "card": card, "replaces": self.replaces}
        response = self.browser.post(f"/purchases/{self.attempt}/{action}", data=form)
        assert response.status_code == 303 and "problem" not in response.location, response

    def read(self, pattern):
        return wait_until(lambda: re.search(pattern, self.browser.get("/").text))

    def purchase(self):
        return purchases.of(self.account)[0]


def wait_until(condition):
    deadline = time.monotonic() + 300
    while not (result := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return result


def in_new_process(step, buyer, last_line=None):
    """Runs a step in another process, which is killed before this line of the example. Returns its pid."""
    if pid := os.fork():
        return pid
    lines = itertools.count()

    def trace(frame, event, _):
        if event == "line" and next(lines) == last_line:
            with KILLED_AT.open("a") as file:
                print(os.path.basename(frame.f_code.co_filename), frame.f_lineno, file=file)
            os.kill(os.getpid(), signal.SIGKILL)
        # An SQL statement is atomic, so the lines before and after it are enough.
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


def go_back(buyer):
    buyer.replaces = buyer.read(r'name="replaces" value="(\w+)"')[1]
    buyer.attempt = secrets.token_hex(12)


def support_refunds(buyer):
    payments.refund(buyer.purchase().payment)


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
    run_sql(purchases.file, "UPDATE purchases SET refund = 'asked' WHERE attempt = ?", buyer.attempt)


def work(_):
    purchases.work()


def notice_to_another_token(buyer):
    """A worker whose token has a different name cannot confirm the hold. It must not refund the payment."""
    with patch.object(bazaar, "confirm_basket", side_effect=forbidden), suppress(Rejected):
        checkout.finish_purchase(buyer.purchase().payment)
        raise AssertionError("the notice was acknowledged")


def notice_of_an_earlier_cluster(buyer):
    payment = buyer.purchase().payment
    with suppress(RuntimeError):
        checkout.finish_purchase(replace(payment, status="paid", hold={**payment.hold, "reference": "another"}))
        raise AssertionError("the basket of another purchase was confirmed")


def is_idle():
    notices = run_sql(payments.file, "SELECT id FROM payments WHERE notice_due NOT NULL")
    return not notices and not run_sql(purchases.file, "SELECT attempt FROM purchases WHERE refund = 'asked'")


# A hold takes a second to expire, so these buyers wait together.
late = [Buyer() for _ in range(100)]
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
    (new, [reserve, pay_and_leave("declined")], work, "held"),
    (new, [reserve, click("pay", "declined")], click("pay"), "sold"),
    (new, [reserve, click("pay")], click("reserve"), "sold"),
    (new, [reserve, pay_and_leave("good")], notice_to_another_token, "sold"),
    (new, [reserve], notice_of_an_earlier_cluster, "held"),
    (new, [reserve, go_back], click("reserve"), "held"),
    (new, [reserve, click("pay"), support_refunds], work, "ended"),
    (new, [reserve, pay_and_leave("good"), support_refunds], work, "ended"),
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
        # Every other step is retried twice concurrently. The other buyers never come back, and depend on the worker.
        if line % 2:
            assert not any([was_killed(pid) for pid in [in_new_process(step, buyer) for _ in range(2)]])
        wait_until(lambda: purchases.work() or is_idle())
        assert len(list(bazaar.list_baskets(account=buyer.account))) <= 1
        assert not (line % 2 or step is work) or buyer.purchase().state == state, (line, buyer.purchase())
    else:
        raise AssertionError("a step has more lines than were tried")
assert interrupted > 0
for function in [checkout.start_purchase, checkout.finish_purchase]:
    body = {line for _, line in dis.findlinestarts(function.__code__)} - {None, function.__code__.co_firstlineno}
    spared = {f"checkout.py {line}" for line in body} - set(KILLED_AT.read_text().splitlines())
    assert not spared, f"no process was killed at {spared}"

# The box office took all tickets back, and the worker runs as a separate process.
returned, absent = Buyer(), Buyer()
for step in [reserve, click("pay"), box_office(2), click("refund"), click("refund")]:
    step(returned)
returned.read("tickets were returned")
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
sql = "SELECT id, cents, status FROM payments WHERE status IN ('paid', 'refunded')"
charges = {id: Decimal(cents) / 100 for id, cents, _ in run_sql(payments.file, sql)}
refunds = {id: charges[id] for id, _, status in run_sql(payments.file, sql) if status == "refunded"}
assert all(amount == shown[id] for id, amount in charges.items())
for account, id in run_sql(purchases.file, "SELECT account, payment FROM purchases"):
    kept[account] += charges.get(id, 0) - refunds.get(id, 0)
for order in bazaar.list_orders(name="Ticket"):
    owned[order["account"]] += order["price"] * order["quantity"] * (1 if order["type"] == "buy" else -1)
shipping = Counter({account: Decimal(checkout.SHIPPING_CENTS) / 100 for account in +owned})
assert kept == owned + shipping and kept.total() == sum(charges.values()) - sum(refunds.values())

# A worker whose token has a different name may not return the tickets. It must leave the request to the other processes.
ask_and_crash(absent)
with patch.object(bazaar, "return_basket", side_effect=forbidden):
    purchases.work()
assert absent.purchase().state == "returning"

# A customer who has sold a ticket gets a message and no refund, and the shop stops trying.
catalog.change_stock({"action": "set", "name": "Ticket", "sellers": "owners"})
bazaar.create_order({"name": "Ticket", "type": "sell", "quantity": 1, "account": absent.account})
wait_until(lambda: purchases.work() or is_idle())
absent.read("cannot take these tickets back")
assert absent.purchase().payment.paid

# The orders of a payment are handed out until it is refunded.
buyer = Buyer()
reserve(buyer)
pay_and_leave("good")(buyer)
payment = buyer.purchase().payment
assert checkout.finish_purchase(payment) == buyer.purchase().basket["orders"] != []
assert checkout.finish_purchase(replace(payment, status="refunded")) == []

# A customer has paid in one tab, and changes the cart in another before the webhook arrives. The payment stands.
buyer = Buyer()
reserve(buyer)
payment = buyer.purchase().payment
go_back(buyer)
payments.pay(payment.id)
buyer.click("reserve")
assert checkout.finish_purchase(payments.get(payment.id)) != []

# A customer changes a cart that has the last tickets. The old form is resubmitted and changes nothing.
buyer = Buyer()
catalog.change_stock({"action": "set", "name": "Ticket", "quantity": 2})
reserve(buyer)
first, page = buyer.attempt, buyer.purchase().payment.id
go_back(buyer)
reserve(buyer)
payments.pay(page)
assert not payments.get(page).paid
assert checkout.start_purchase(first, {"Ticket": 2}, buyer.account) is None
expires = datetime.fromisoformat(buyer.purchase().basket["expires"]).timestamp()
assert buyer.purchase().state == "held" and round(expires - buyer.purchase().payment.closes) == 5 * 60

# A rejected change keeps the tickets, and the customer can still pay. They return before the webhook arrives.
with suppress(Rejected):
    checkout.start_purchase("too-many", {"Ticket": 3}, buyer.account, buyer.attempt)
assert bazaar.get_stock("Ticket")["quantity"] == 0
buyer.read("still reserved")
go_back(buyer)
reserve(buyer)
buyer.click("pay", "slow")
assert buyer.purchase().state == "sold"

# Three tabs change a hold at once, so none closes the page of another. All carts have the same total, and all are paid.
for name in "AB":
    catalog.change_stock({"action": "list", "name": name, "price": 5, "quantity": 9})
with patch.object(checkout, "close_unpaid", return_value=True):
    pages = [checkout.start_purchase(f"tab-{n}", {name: 1}, "tabs", "tab-0") for n, name in enumerate("ABA")]
with patch("logging.warning") as warning:
    for page in [pages[1], pages[2], pages[0]] * 2:
        payments.pay(page)
        purchases.receive(payments.get(page))
assert [payments.get(page).paid for page in pages] == [False, False, True] and warning.call_count == 2
assert [(order["name"], order["type"]) for order in bazaar.list_orders(account="tabs")] == [("A", "buy")]


def hold_of(attempt, account, replaces=""):
    return payments.get(checkout.start_purchase(attempt, {"A": 1}, account, replaces)).hold


# The hold is found through a rejected attempt too. Another customer's is not changed, and an expired one is replaced.
hold = hold_of("young", "ada")
with suppress(Rejected):
    checkout.start_purchase("rejected", {"A": 99}, "ada", "young")
assert hold_of("old", "ada", "rejected")["id"] == hold["id"]
# A reload of the rejected form neither changes the newer cart nor closes its page.
assert checkout.start_purchase("rejected", {"A": 99}, "ada", "young") is None
assert hold_of("old", "ada", "rejected")["id"] == hold["id"]
assert hold_of("foreign", "eve", "old")["id"] != hold["id"]
assert hold_of("again", late[-1].account, late[-1].attempt)["state"] == "held"
print(f"kills: {dict(kills)}; {interrupted} left work undone; {len(charges)} charges, {len(refunds)} refunds")
print(f"kept {kept.total()}, tickets worth {owned.total()}, shipping {shipping.total()}")
