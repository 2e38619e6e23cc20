"""A ticket shop. This file has its pages; checkout.py has what happens to tickets and money."""

import argparse
import hashlib
import logging
import os
import secrets
import threading
import time
import uuid
from datetime import timedelta
from pathlib import Path

from flask import Flask, abort, make_response, redirect, render_template, request
from werkzeug import Response
from werkzeug.serving import make_server

from checkout import STOCK, Checkout
from payments import Payments
from stock_bazaar import Bazaar, BazaarError

QUANTITIES = (1, 2)
CARDS = {"good": "Card that works", "declined": "Card that is declined", "slow": "Bank that pays too late"}


def account_of(cookie: str) -> str:
    """Accounts appear in orders and logs, so they must not reveal the cookie. A real shop has a login here."""
    return hashlib.sha256(cookie.encode()).hexdigest()[:32]


def create_app(checkout: Checkout) -> Flask:
    app = Flask(__name__)

    @app.get("/")
    def page() -> Response:
        cookie = request.cookies.get("visitor") or secrets.token_urlsafe()
        try:
            stock = checkout.bazaar.get_stock(STOCK, timeout=3)
        except BazaarError as error:
            logging.warning("cannot read the stock: %s", error)
            stock = None
        purchases = checkout.purchases(account_of(cookie))
        # The form has the id of the next purchase, so a double click reserves once.
        html = render_template(
            "shop.html",
            stock=stock,
            purchases=purchases,
            next_id=uuid.uuid4(),
            now=time.time(),
            quantities=QUANTITIES,
            cards=CARDS,
        )
        response = make_response(html, {"Cache-Control": "no-store"})
        # With Lax, a link from another site brings the cookie along, but a form on another site does not.
        response.set_cookie("visitor", cookie, max_age=timedelta(days=365), httponly=True, samesite="Lax")
        return response

    @app.post("/purchases/<uuid:id>/<action>")
    def act(id: uuid.UUID, action: str) -> Response:
        account = account_of(request.cookies.get("visitor") or abort(403))
        # With the account in the key, nobody can name the purchase of another customer.
        key = f"{account}/{id}"
        quantity, card = request.form.get("quantity", 0, type=int), request.form.get("card", "")
        if action == "reserve" and quantity in QUANTITIES:
            checkout.reserve(key, account, quantity)
        elif action == "pay" and card in CARDS:
            checkout.pay(key, card)
        elif action == "refund":
            checkout.give_back(key)
        else:
            abort(400)
        return redirect("/", 303)

    return app


def keep_resuming(checkout: Checkout) -> None:
    while True:
        try:
            checkout.resume()
        except Exception:
            logging.exception("cannot resume the purchases; trying again")
        time.sleep(1)


def main() -> None:
    parser = argparse.ArgumentParser(description="A ticket shop. For TLS and tokens, set BAZAAR_CA and BAZAAR_TOKEN.")
    scheme = "https" if os.getenv("BAZAAR_CA") else "http"
    parser.add_argument("--url", nargs="+", default=[f"{scheme}://127.0.0.1:8080"], help="the frontends")
    parser.add_argument("--port", type=int, default=8000)
    parser.add_argument("--hold-seconds", type=int, default=30)
    parser.add_argument("--data", type=Path, default=Path("data/tickets"), help="the folder for the databases")
    args = parser.parse_args()
    if not 1 <= args.hold_seconds <= 604_800:
        parser.error("--hold-seconds: expected 1 to 604800")
    args.data.mkdir(parents=True, exist_ok=True)
    bazaar = Bazaar(*args.url, token=os.getenv("BAZAAR_TOKEN"), authority=os.getenv("BAZAAR_CA"), retry_seconds=5)
    checkout = Checkout(bazaar, Payments(args.data / "payments.sqlite"), args.data / "shop.sqlite", args.hold_seconds)
    threading.Thread(target=keep_resuming, args=[checkout], daemon=True).start()
    server = make_server("127.0.0.1", args.port, create_app(checkout), threaded=True)
    print(f"open http://127.0.0.1:{server.port}/", flush=True)
    server.serve_forever()


if __name__ == "__main__":
    main()
