"""A ticket shop. This file has its pages and its worker; checkout.py has what happens to goods and money."""

import argparse
import hashlib
import logging
import os
import secrets
import threading
import time
from datetime import timedelta
from pathlib import Path

from flask import Flask, abort, make_response, redirect, render_template, request
from werkzeug import Response
from werkzeug.serving import make_server

import checkout
import payments
from purchases import STOCK, Purchases
from stock_bazaar import Bazaar, BazaarError, Rejected

QUANTITIES = (1, 2)
CARDS = {"good": "Card that works", "declined": "Card that is declined", "slow": "Card, late webhook"}


def account_of(cookie: str) -> str:
    """Accounts appear in orders and logs, so they must not reveal the cookie. A real shop has a login here."""
    return hashlib.sha256(cookie.encode()).hexdigest()[:32]


def create_app(purchases: Purchases) -> Flask:
    app = Flask(__name__)

    @app.get("/")
    def page() -> Response:
        cookie = request.cookies.get("visitor") or secrets.token_urlsafe()
        try:
            stock, own = checkout.bazaar.get_stock(STOCK, timeout=3), purchases.of(account_of(cookie))
        except BazaarError as error:
            logging.warning("cannot read the stock or the baskets: %s", error)
            stock, own = None, []
        # The form has the id of the next attempt, so a double click reserves once.
        html = render_template(
            "shop.html",
            stock=stock,
            purchases=own,
            # Also after its page has closed, because the hold lasts a little longer.
            unpaid=next((one for one in own if one.basket["state"] == "held" and not one.payment.paid), None),
            attempt=secrets.token_hex(12),
            seconds_until=lambda deadline: int(deadline - time.time()),
            dollars=lambda cents: f"${cents // 100}.{cents % 100:02}",
            shipping=checkout.SHIPPING_CENTS,
            quantities=QUANTITIES,
            cards=CARDS,
        )
        response = make_response(html, {"Cache-Control": "no-store"})
        # With Lax, a cross-site link sends the cookie but a cross-site form does not, which prevents CSRF.
        response.set_cookie("visitor", cookie, max_age=timedelta(days=365), httponly=True, samesite="Lax")
        return response

    @app.post("/purchases/<string(length=24):attempt>/<action>")
    def act(attempt: str, action: str) -> Response:
        account = account_of(request.cookies.get("visitor") or abort(403))
        if not (attempt.isascii() and attempt.isalnum()):
            abort(404)
        quantity, card = request.form.get("quantity", 0, type=int), request.form.get("card", "")
        if action == "reserve" and quantity in QUANTITIES:
            purchases.reserve(attempt, account, quantity, request.form.get("replaces", ""))
            return redirect("/", 303)
        purchase = next((own for own in purchases.of(account) if own.attempt == attempt), None) or abort(404)
        if action == "pay" and card in CARDS:
            # A real provider serves this form itself, and then sends the customer back to the shop. The shop finishes
            # the purchase at once, because the webhook may arrive only after the hold has expired.
            payments.pay(purchase.payment.id, card, checkout.HOLD_SECONDS + 1 if card == "slow" else 0)
            checkout.finish_purchase(payments.get(purchase.payment.id))
        elif action == "refund":
            purchases.ask_for_refund(purchase)
        else:
            abort(400)
        return redirect("/", 303)

    @app.errorhandler(BazaarError)
    def failed(error: BazaarError) -> Response:
        if isinstance(error, Rejected) and "lines" in error.error:
            return redirect(f"/?problem={error.error['lines'][0]['kind']}", 303)
        if isinstance(error, Rejected) or error.kind == "key_reused":
            return redirect(f"/?problem={error.kind}", 303)
        # The outcome may be unknown. A reload sends the same attempt again, and so reserves at most once.
        logging.warning("cannot handle %s: %s", request.path, error)
        return make_response("We cannot do that right now. Please reload this page in a moment.", 503)

    return app


def keep_working(purchases: Purchases) -> None:
    while True:
        try:
            purchases.work()
        except Exception:
            logging.exception("worker failed; retrying")
        time.sleep(1)


def main() -> None:
    parser = argparse.ArgumentParser(description="A ticket shop. For TLS and tokens, set BAZAAR_CA and BAZAAR_TOKEN.")
    scheme = "https" if os.getenv("BAZAAR_CA") else "http"
    parser.add_argument("--url", nargs="+", default=[f"{scheme}://127.0.0.1:8080"], help="the frontends")
    parser.add_argument("--port", type=int, default=8000)
    parser.add_argument("--hold-seconds", type=int, default=30)
    parser.add_argument("--data", type=Path, default=Path("data/tickets"), help="the directory for the databases")
    parser.add_argument("--only", choices=["web", "worker"], help="run only this part of the shop")
    args = parser.parse_args()
    if not 1 <= args.hold_seconds <= 604_800:
        parser.error("--hold-seconds: expected 1 to 604800")
    args.data.mkdir(parents=True, exist_ok=True)
    token, ca = os.getenv("BAZAAR_TOKEN"), os.getenv("BAZAAR_CA")
    checkout.bazaar = Bazaar(*args.url, token=token, ca=ca, retry_seconds=5)
    checkout.HOLD_SECONDS = args.hold_seconds
    payments.file = args.data / "payments.sqlite"
    purchases = Purchases(args.data / "shop.sqlite")
    if args.only == "worker":
        return keep_working(purchases)
    if args.only != "web":
        threading.Thread(target=keep_working, args=[purchases], daemon=True).start()
    server = make_server("127.0.0.1", args.port, create_app(purchases), threaded=True)
    print(f"open http://127.0.0.1:{server.port}/", flush=True)
    server.serve_forever()


if __name__ == "__main__":
    main()
