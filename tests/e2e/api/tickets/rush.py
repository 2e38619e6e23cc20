"""200 customers with two tabs each compete for 50 tickets. Meanwhile the shop's processes and the leader are killed, the
price changes, and webhooks come late or twice. In the end, each customer's money must equal their tickets."""

import itertools
import json
import logging
import multiprocessing
import random
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import checkout
import httpx
import payments
import shop
from books import are_webhooks_done, ask_to_kill_the_leader, bazaar, catalog, check_books, wait_until
from forms import Page
from werkzeug.serving import make_server

CUSTOMERS, TICKETS, VISITS_PER_TAB = 200, 50, 2
CUSTOMERS_AT_ONCE = 16
PAYERS = Path("payers.json")
checkout.HOLD_SECONDS = 2
logging.disable(logging.WARNING)
# The web processes share one socket, as behind a load balancer.
listener = socket.create_server(("127.0.0.1", 0), backlog=128)
port = listener.getsockname()[1]
fork = multiprocessing.get_context("fork")


def serve():
    make_server("127.0.0.1", port, shop.app, threaded=True, fd=listener.fileno()).serve_forever()


def visit(browser, cookie, dice, payer_of):
    """One tab opens the shop and presses a button. Its customer may then pay, come back from the provider, and ask for a refund."""

    def request(method, path, **form):
        response = browser.request(method, path, data=form, headers={"Cookie": f"visitor={cookie}"})
        assert response.status_code in (200, 303, 503), response
        return response

    def send(method, path, **form):
        return request(method, path, **form).headers.get("location", "")

    buttons = {}
    with suppress(httpx.TransportError):
        buttons = Page(request("GET", "/").text).buttons
    # If the page does not load, or the tickets are sold out, the customer tries the form of an older page.
    path, fields = dice.choice([buttons.get("reserve", ("/cart", {})), *buttons.values()])
    page = send("POST", path, **{"quantity": dice.choice([1, 2])} | fields)
    if page.startswith("/provider/") and dice.random() < 0.9:
        id = page.removeprefix("/provider/")
        payer_of[id] = shop.account_of(cookie)
        back = send("POST", page, card=dice.choice(["good", "good", "declined", "slow", "lapsing"]))
        if back and dice.random() < 0.6 and send("GET", back) == "/" and dice.random() < 0.6:
            send("POST", f"/bookings/{id}/refund")


def run_customers():
    payer_of = {}
    browser = httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=300, trust_env=False)

    def use_tab(number):
        dice = random.Random(number)
        for _ in range(VISITS_PER_TAB):
            with suppress(httpx.TransportError):  # The process was killed, and the customer starts over or leaves.
                visit(browser, f"customer-{number // 2}", dice, payer_of)

    with ThreadPoolExecutor(2 * CUSTOMERS_AT_ONCE) as tabs:
        list(tabs.map(use_tab, range(2 * CUSTOMERS)))
    PAYERS.write_text(json.dumps(payer_of))


def start(role):
    process = fork.Process(target=role, daemon=True)
    process.start()
    return process


roles = [serve, serve, shop.keep_working, shop.keep_working]
processes = [start(role) for role in roles]
customers = start(run_customers)
for kills in itertools.count():
    customers.join(0.3)
    if not customers.is_alive():
        break
    assert kills < 2000, "the customers never finish"
    victim = random.randrange(len(roles))
    processes[victim].kill()
    processes[victim].join()
    processes[victim] = start(roles[victim])
    if kills % 15 == 0:
        ask_to_kill_the_leader()
    catalog.change_stock({"action": "set", "name": "Ticket", "price": 50 + kills})
    again = "SELECT id FROM payments WHERE status != 'open' AND webhook_due IS NULL ORDER BY random() LIMIT 5"
    payments.run_sql(f"UPDATE payments SET webhook_due = ? WHERE id IN ({again})", time.time())
assert customers.exitcode == 0
wait_until(lambda: are_webhooks_done() and not bazaar.get_stock("Ticket")["held"])
sold = sum(order["quantity"] * (1 if order["type"] == "buy" else -1) for order in bazaar.list_orders(name="Ticket"))
assert 0 < sold == TICKETS - bazaar.get_stock("Ticket")["quantity"]
print(f"kills: {kills}; tickets sold: {sold} of {TICKETS}")
check_books(json.loads(PAYERS.read_text()))
