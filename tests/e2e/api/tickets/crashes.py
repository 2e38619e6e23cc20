"""Kills the example shop at every line of each kind of purchase, and then compares its money with its tickets."""

import dis
import itertools
import logging
import os
import secrets
import signal
import sys
import traceback
from pathlib import Path
from unittest.mock import patch

import checkout
import payments
import shop
from books import are_webhooks_done, ask_to_kill_the_leader, bazaar, catalog, check_books, wait_until
from forms import Page
from stock_bazaar import BazaarError, Rejected, ResponseInfo

# More than any step executes.
LINES_MAX = 200
# Each killed process adds the file and the line that it was about to run.
KILLED_AT = Path("killed-at.txt")
payer_of = {}
logging.disable(logging.WARNING)


class Buyer:
    def __init__(self):
        cookie = secrets.token_hex(12)
        self.browser, self.account, self.pages = shop.app.test_client(), shop.account_of(cookie), []
        self.browser.set_cookie("visitor", cookie)
        self.shown = {}

    def post(self, path, **form):
        response = self.browser.post(path, data=form)
        assert response.status_code == 303, response
        # A retry may find that the first request has already changed or ended the reservation on its page.
        assert "problem" not in response.location or (self.shown and "problem=basket_" in response.location), response
        return response.location

    def tickets(self):
        """How many are held, and how many owned."""
        return next(((it["held"], it["quantity"]) for it in bazaar.list_positions(self.account)), (0, 0))


def submit(quantity):
    return lambda buyer: buyer.pages.append(buyer.post("/cart", quantity=quantity, **buyer.shown).removeprefix("/provider/"))


def look(buyer):
    _, buyer.shown = Page(buyer.browser.get("/").text).buttons["continue"]


def press_pay(buyer):
    buyer.post("/pay", **buyer.shown)


def reload(buyer):
    assert buyer.browser.get("/").status_code == 200


def pay(card="good", page=-1):
    def step(buyer):
        payer_of[buyer.pages[page]] = buyer.account
        payments.pay(buyer.pages[page], card)

    return step


def come_back(buyer):
    assert buyer.browser.get(f"/return/{buyer.pages[-1]}").status_code == 303


def refund(buyer):
    buyer.post(f"/bookings/{buyer.pages[-1]}/refund")


def collect(buyer):
    buyer.post(f"/bookings/{buyer.pages[-1]}/collect")


def work(_):
    payments.send_webhooks(shop.receive)


def lose_a_race(buyer):
    """Leaves the hold of a second tab that was killed right after creating it."""
    lines = [{"name": "Ticket", "type": "buy", "quantity": 1}]
    bazaar.create_basket({"lines": lines, "account": buyer.account, "reference": "cart", "hold_seconds": 600})


def cancel_hold(buyer):
    bazaar.cancel_basket(checkout.find_hold(buyer.account))


def box_office_returns(buyer):
    bazaar.return_basket(payments.get(buyer.pages[-1]).basket)


def ask_for_too_many(buyer):
    rejection(lambda: checkout.hold_cart(buyer.account, {"Ticket": 10**9}))


def work_with_a_wrong_token(buyer):
    forbidden = Rejected("another token", ResponseInfo("", {}), {"kind": "forbidden", "code": 403})
    with patch.object(bazaar, "confirm_basket", side_effect=forbidden):
        rejection(lambda: checkout.finish_checkout(buyer.pages[-1]))


def empty_an_unknown_cart(buyer):
    with patch.object(checkout, "find_hold", return_value=10**9):
        rejection(lambda: checkout.hold_cart(buyer.account, {}))


def rejection(call):
    try:
        call()
    except BazaarError as error:
        return error.error.get("lines", [error.error])[0]
    raise AssertionError("the call has succeeded")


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
        # Each call of the provider is atomic, so the lines before and after it are enough.
        return trace if frame.f_code.co_filename in (checkout.__file__, shop.__file__) else None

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


# What happens first, the step that is interrupted, and the tickets that the buyer then holds and owns.
STORIES = [
    ([], submit(2), (2, 0)),
    ([], ask_for_too_many, (0, 0)),
    ([], empty_an_unknown_cart, (0, 0)),
    ([submit(2), look], submit(1), (1, 0)),
    ([submit(2), look], submit(0), (0, 0)),
    ([submit(2), look], press_pay, (2, 0)),
    ([submit(2), look, submit(1)], press_pay, (1, 0)),
    ([submit(2), look, pay()], press_pay, (0, 2)),
    ([submit(2), pay()], reload, (0, 2)),
    ([submit(2), lose_a_race], submit(2), (2, 0)),
    ([submit(2), pay()], come_back, (0, 2)),
    ([submit(2), pay("declined")], work, (2, 0)),
    ([submit(2), pay("lapsing")], work, (0, 0)),
    ([submit(2), pay()], work_with_a_wrong_token, (0, 2)),
    ([submit(2), cancel_hold, pay()], work, (0, 0)),
    ([submit(2), look, submit(1), pay(page=0)], work, (1, 0)),
    ([submit(2), submit(2), pay(page=0), pay(page=1)], work, (0, 2)),
    ([submit(2), pay(), come_back], refund, (0, 0)),
    ([submit(2), pay(), come_back, box_office_returns], refund, (0, 0)),
    ([submit(2), pay(), come_back, box_office_returns], collect, (0, 0)),
]
kills = 0
for earlier, step, expected in STORIES:
    for line in range(LINES_MAX):
        buyer = Buyer()
        for prepare in earlier:
            prepare(buyer)
        if not was_killed(in_new_process(step, buyer, line)):
            break
        kills += 1
        if kills % 50 == 0:
            ask_to_kill_the_leader()
        # The price changes while the shop is down.
        catalog.change_stock({"action": "set", "name": "Ticket", "price": 50 + kills})
        # Every other step is retried twice in parallel. The other buyers never come back, and depend on the webhooks,
        # unless the box office owes them money.
        is_retried = line % 2 or box_office_returns in earlier
        if is_retried:
            assert not any([was_killed(pid) for pid in [in_new_process(step, buyer) for _ in range(2)]])
        wait_until(lambda: work(buyer) or are_webhooks_done())
        if is_retried or step in (work, come_back):
            assert buyer.tickets() == expected, (STORIES.index((earlier, step, expected)), line, buyer.tickets())
    else:
        raise AssertionError("a step has more lines than were tried")
    wait_until(lambda: work(buyer) or are_webhooks_done())
holding = [checkout.until_conflict.__wrapped__, checkout.find_hold, checkout.shown_hold, checkout.hold_cart, checkout.renew_hold]
for function in [*holding, checkout.finish_checkout, checkout.confirm]:
    body = {line for _, line in dis.findlinestarts(function.__code__)} - {None, function.__code__.co_firstlineno}
    spared = {f"checkout.py {line}" for line in body} - set(KILLED_AT.read_text().splitlines())
    assert not spared, f"no process was killed at {spared}"
print("kills:", kills)
check_books(payer_of)
