"""A ticket shop. This file has its pages and its worker; checkout.py has what happens to goods and money."""

import argparse
import hashlib
import logging
import os
import re
import secrets
import threading
import time
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path

from flask import Flask, abort, make_response, redirect, render_template, request
from werkzeug import Response
from werkzeug.serving import make_server

import checkout
import payments
from payments import Payment
from purchases import Purchase, purchases_of, reservations_of
from stock_bazaar import Bazaar, BazaarError, Rejected
from stock_bazaar.types import Basket

STOCK = "Ticket"
QUANTITIES = (1, 2)
CARDS = {
    "good": "Card that works",
    "declined": "Card that is declined",
    "slow": "Card with a late webhook",
    "lapsing": "Card whose capture fails",
}

app = Flask(__name__)


def account_of(cookie: str) -> str:
    """Accounts appear in orders and logs, so they must not reveal the cookie. A real shop has a login here."""
    return hashlib.sha256(cookie.encode()).hexdigest()[:32]


def own_account() -> str:
    return account_of(request.cookies.get("visitor") or abort(403))


def cart_of(account: str) -> Basket | None:
    hold_id = checkout.find_hold(account)
    return checkout.bazaar.get_basket(hold_id) if hold_id else None


def shown_reservation() -> tuple[int, str]:
    """The id and the tag of the reservation on the page whose button was pressed."""
    shown = re.fullmatch(r"([1-9][0-9]{0,17})/.+", request.form.get("hold", "")) or abort(400)
    # The customer may have paid it in another tab, whose webhook has not arrived yet.
    finish_payments([int(shown[1])])
    return int(shown[1]), shown[0]


def own_booking(payment_id: str) -> Purchase:
    account = own_account()
    for purchase in purchases_of(account, STOCK, reservations_of(account)):
        paid = purchase.payment
        if purchase.orders and paid and paid.id == payment_id and paid.status in ("captured", "refunded"):
            return purchase
    abort(404)


def receive(payment_id: str) -> checkout.Outcome:
    """Handles a webhook. If this raises, the provider sends it again. The page lists the tickets, so nothing is shipped."""
    outcome = checkout.finish_checkout(payment_id)
    # Whoever has refunded the payment, its tickets go back on sale.
    if outcome.status == "refunded":
        checkout.take_back(payments.get(payment_id))
    return outcome


def finish_payments(baskets: Iterable[int]) -> None:
    """Finishes the payments that an outage has interrupted, because their next webhook may be minutes away."""
    for payment in payments.authorized_for(baskets):
        if payment.status == "authorized":
            with suppress(BazaarError):  # It stays open, and the worker logs why.
                receive(payment.id)


def go_to_payment(hold: Basket) -> Response:
    started = checkout.start_payment(hold, hold["total"])
    return redirect(f"/provider/{started}", 303) if isinstance(started, str) else show(started)


def show(outcome: checkout.Outcome) -> Response:
    return redirect(f"/?voided={outcome.reason}" if outcome.status == "voided" else "/", 303)


@app.get("/")
def page() -> Response:
    cookie = request.cookies.get("visitor") or secrets.token_urlsafe()
    account = account_of(cookie)
    try:
        reservations = reservations_of(account)
        finish_payments(reservations)
        hold = cart_of(account)
        last = hold or (checkout.bazaar.get_basket(list(reservations)[-1]) if reservations else None)
        purchases = purchases_of(account, STOCK, reservations)
        stock = checkout.bazaar.get_stock(STOCK, timeout=3)
    except BazaarError as error:
        logging.warning("cannot read the stock or the baskets: %s", error)
        stock, last, purchases = None, None, []
    html = render_template("shop.html", stock=stock, last=last, purchases=purchases, quantities=QUANTITIES)
    response = make_response(html, {"Cache-Control": "no-store"})
    # With Lax, a cross-site link sends the cookie but a cross-site form does not, which prevents CSRF.
    response.set_cookie("visitor", cookie, max_age=timedelta(days=365), httponly=True, samesite="Lax")
    return response


@app.post("/cart")
def submit_cart() -> Response:
    """Reserves tickets, or changes or releases the reservation that the page showed."""
    account, quantity = own_account(), request.form.get("quantity", type=int)
    if quantity not in (0, *QUANTITIES):
        abort(400)
    shown_id, shown = shown_reservation() if "hold" in request.form else (None, None)
    if (cart := cart_of(account)) and cart["state"] == "held":
        if units(cart) == quantity and shown_id in (None, cart["id"]):
            shown = checkout.tag_of(cart)  # The first request of a double click has made this change already.
        elif not shown:
            return redirect("/?problem=other_reservation", 303)
    hold = checkout.hold_cart(account, {STOCK: quantity}, shown)
    # Free tickets have no payment page. The customer confirms them in the shop, so that a double click books once.
    return go_to_payment(hold) if hold and hold["total"] else redirect("/", 303)


@app.post("/pay")
def pay() -> Response:
    account, (_, shown) = own_account(), shown_reservation()
    return go_to_payment(checkout.renew_hold(account, shown))


@app.get("/return/<payment_id>")
def come_back(payment_id: str) -> Response:
    """Finishes the purchase at once, because the webhook may arrive only after the hold has expired."""
    try:
        return show(receive(known_payment(payment_id).id))
    except BazaarError as error:
        logging.warning("cannot finish payment %s: %s", payment_id, error)
        is_lost = error.kind == "wrong_cluster"  # After a restore or a reset, no retry can finish it.
        return make_response(render_template("unavailable.html", payment=payments.get(payment_id), is_lost=is_lost), 503)


@app.post("/bookings/<payment_id>/refund")
def refund(payment_id: str) -> Response:
    """Refunds first: the provider's webhook then returns the tickets, even if the shop crashes here. This order is safe
    because nobody can resell a ticket, so its return cannot fail."""
    own_booking(payment_id)
    payments.refund(payment_id)
    receive(payment_id)
    return redirect("/", 303)


@app.post("/bookings/<payment_id>/collect")
def collect_refund(payment_id: str) -> Response:
    """Pays for the tickets that the box office has taken back. The customer keeps the others."""
    payments.refund_up_to(payment_id, own_booking(payment_id).returned_cents)
    return redirect("/", 303)


@app.route("/provider/<payment_id>", methods=["GET", "POST"])
def provider_page(payment_id: str) -> Response | str:
    """A real provider serves this page itself, and then sends the customer back to the shop."""
    card = request.form.get("card")
    if card in CARDS:
        payments.pay(payment_id, card, checkout.HOLD_SECONDS + 1 if card == "slow" else 0)
    payment = known_payment(payment_id)
    if payment.was_authorized:
        return redirect(f"/return/{payment.id}", 303)
    hold = None
    with suppress(BazaarError):  # The customer can pay without seeing the deadline.
        hold = checkout.bazaar.get_basket(payment.basket, timeout=3)
    return render_template("provider.html", payment=payment, hold=hold, cards=CARDS)


def known_payment(payment_id: str) -> Payment:
    try:
        return payments.get(payment_id)
    except LookupError:
        abort(404)


app.add_template_filter(checkout.tag_of)


@app.template_filter()
def units(basket: Basket) -> int:
    return sum(line["quantity"] for line in basket["lines"])


@app.template_filter()
def dollars(cents: int) -> str:
    return f"${cents // 100}.{cents % 100:02}"


@app.template_filter()
def seconds_left(deadline: str) -> int:
    return max(0, int(datetime.fromisoformat(deadline).timestamp() - time.time()))


@app.errorhandler(checkout.Outdated)
def outdated(error: checkout.Outdated) -> Response:
    return redirect(f"/?problem={error.reason}", 303)


@app.errorhandler(BazaarError)
def failed(error: BazaarError) -> Response:
    if isinstance(error, Rejected) and error.error["code"] == 409:
        kind = error.error["lines"][0]["kind"] if "lines" in error.error else error.kind
        return redirect(f"/?problem={kind}", 303)
    if error.kind == "basket_not_found":  # The page is from before a restore or a reset.
        return redirect("/?problem=basket_changed", 303)
    # The outcome may be unknown, but no request of this shop charges twice if it is sent again.
    logging.warning("cannot handle %s: %s", request.path, error)
    return make_response(render_template("unavailable.html"), 503)


def keep_working() -> None:
    while True:
        try:
            payments.send_webhooks(receive)
        except Exception:
            logging.exception("worker failed; retrying")
        time.sleep(1)


def main() -> None:
    parser = argparse.ArgumentParser(description="A ticket shop. For TLS and tokens, set BAZAAR_CA and BAZAAR_TOKEN.")
    scheme = "https" if os.getenv("BAZAAR_CA") else "http"
    parser.add_argument("--url", nargs="+", default=[f"{scheme}://127.0.0.1:8080"], help="the frontends")
    parser.add_argument("--port", type=int, default=8000)
    parser.add_argument("--hold-seconds", type=int, default=30)
    parser.add_argument("--data", type=Path, default=Path("data/tickets"), help="the fake provider's directory")
    parser.add_argument("--only", choices=["web", "worker"], help="run only this part of the shop")
    args = parser.parse_args()
    if not 1 <= args.hold_seconds <= 604_800:
        parser.error("--hold-seconds: expected 1 to 604800")
    args.data.mkdir(parents=True, exist_ok=True)
    token, ca = os.getenv("BAZAAR_TOKEN"), os.getenv("BAZAAR_CA")
    checkout.bazaar = Bazaar(*args.url, token=token, ca=ca, retry_seconds=5)
    checkout.HOLD_SECONDS = args.hold_seconds
    payments.file = args.data / "payments.sqlite"
    payments.create_database()
    if args.only == "worker":
        return keep_working()
    if args.only != "web":
        threading.Thread(target=keep_working, daemon=True).start()
    server = make_server("127.0.0.1", args.port, app, threaded=True)
    print(f"open http://127.0.0.1:{server.port}/", flush=True)
    server.serve_forever()


if __name__ == "__main__":
    main()
