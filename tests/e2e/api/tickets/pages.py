"""What the shop's buttons do and what its pages say, also when a page is out of date. No worker runs here."""

import logging
import secrets
import socket
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from decimal import Decimal
from unittest.mock import patch

import checkout
import payments
import shop
from books import bazaar, catalog, wait_until
from forms import Page
from stock_bazaar import Bazaar, BazaarError, ResponseInfo


class Tab:
    def __init__(self, cookie=None):
        self.cookie = cookie or secrets.token_hex(12)
        self.account, self.browser = shop.account_of(self.cookie), shop.app.test_client()
        self.browser.set_cookie("visitor", self.cookie)
        self.go("/")

    def another(self):
        return Tab(self.cookie)

    def load(self, response):
        self.status, self.path, self.page = response.status_code, response.request.path, Page(response.text)
        return self

    def go(self, path):
        return self.load(self.browser.get(path, follow_redirects=True))

    def press(self, button, **choices):
        path, fields = self.page.buttons[button]
        return self.load(self.browser.post(path or self.path, data=fields | choices, follow_redirects=True))

    def reserve(self, quantity=1):
        self.press("reserve", quantity=quantity).shows("asks for")
        self.payment = self.path.removeprefix("/provider/")
        self.basket = payments.get(self.payment).basket
        return self

    def pay(self, card="good"):
        return self.press("pay", card=card)

    def shows(self, *texts, without=()):
        assert all(text in self.page.text for text in texts), (texts, self.page.text)
        assert not any(text in self.page.text for text in without), (without, self.page.text)
        return self

    def has(self, held, owned):
        position = next(((it["held"], it["quantity"]) for it in bazaar.list_positions(self.account)), (0, 0))
        assert position == (held, owned), position

    def expire(self):
        bazaar.change_basket(self.basket, {"hold_seconds": 1})
        wait_until(lambda: not bazaar.get_stock(shop.STOCK)["held"])

    def take_back(self, quantity):
        """What `bazaar return` sends."""
        bazaar.return_order(bazaar.get_basket(self.basket)["orders"][0], {"quantity": quantity})


def two_tabs():
    """One tab is on the payment page. The other is in the shop, and shows the same reservation."""
    first = Tab().reserve()
    return first, first.another().shows("1 ticket reserved", "Pay $49.00")


def charged():
    """The dollars that the shop keeps for the current test's stock."""
    captured = payments.select("status = 'captured'")
    return sum(payment.cents - payments.refunded_cents(payment) for payment in captured) / 100


@contextmanager
def outage():
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        with patch.object(checkout, "bazaar", Bazaar(f"http://127.0.0.1:{nobody.getsockname()[1]}", retry_seconds=0.1)):
            yield


def test_no_button_buys_a_paid_reservation_again():
    first, pay = two_tabs()
    release, change = first.another(), first.another()
    first.pay().shows("$49.00 paid")
    for tab in pay.press("continue"), release.press("release"), change.press("reserve", quantity=2):
        tab.shows("already paid", "$49.00 paid")
    first.has(0, 1)
    assert charged() == 49


def test_a_payment_counts_before_its_webhook_arrives():
    first, second = two_tabs()
    payments.pay(first.payment)
    second.press("continue").shows("already paid").has(0, 1)


def test_a_second_payment_page_says_that_the_tickets_are_paid():
    first, second = two_tabs()
    second.press("continue").shows("asks for $49.00")
    first.pay()
    second.go(second.path).shows("already paid").pay().shows("already paid", "not charged").has(0, 1)
    assert charged() == 49


def test_no_button_touches_a_later_reservation():
    for end, message in [
        (Tab.pay, "already paid"),
        (Tab.expire, "had expired"),
        (lambda tab: tab.go("/").press("release"), "had been released"),
    ]:
        first, pay = two_tabs()
        release, change = first.another(), first.another()
        end(first)
        first.go("/").reserve()
        later = bazaar.get_basket(first.basket)
        for tab in pay.press("continue"), release.press("release"), change.press("reserve", quantity=1):
            tab.shows(message, "1 ticket reserved")
        assert bazaar.get_basket(first.basket) == later
        bazaar.cancel_basket(first.basket)


def test_paying_an_expired_reservation_reserves_nothing():
    first, second = two_tabs()
    first.expire()
    second.press("continue").shows("had expired").has(0, 0)


def test_no_button_undoes_a_change_that_its_page_did_not_show():
    first = Tab()
    empty = first.another()
    first.reserve()
    pay, release, change = first.another(), first.another(), first.another()
    first.go("/").reserve(2)
    for tab in pay.press("continue"), release.press("release"), change.press("reserve", quantity=1):
        tab.shows("had changed", "Pay $98.00")
    empty.press("reserve", quantity=1).shows("already have a reservation").has(2, 0)


def test_a_double_click_leads_to_the_payment_page():
    first = Tab()
    for quantity in 1, 2:
        second = first.go("/").another()
        assert first.reserve(quantity).basket == second.reserve(quantity).basket
    first.pay().has(0, 2)


def test_a_double_click_books_free_tickets_once():
    catalog.change_stock({"action": "set", "name": shop.STOCK, "price": 0})
    first = Tab()
    second = first.another()
    for tab in first, second:
        tab.press("reserve", quantity=1)
    first.press("continue")
    second.press("continue").has(0, 1)


def test_pay_renews_the_reservation_at_its_price():
    first, second = two_tabs()
    deadline = bazaar.change_basket(first.basket, {"hold_seconds": 600})["expires"]
    catalog.change_stock({"action": "set", "name": shop.STOCK, "price": 60})
    second.press("continue").shows("asks for $49.00")
    assert bazaar.get_basket(first.basket)["expires"] > deadline


def test_tabs_that_pay_at_once_buy_once():
    first = Tab().reserve()

    def buy(tab):
        if "pay" in tab.press("continue").page.buttons:
            tab.pay()
        tab.shows("$49.00 paid")

    with ThreadPoolExecutor(6) as threads:
        list(threads.map(buy, [first.another() for _ in range(6)]))
    first.has(0, 1)
    assert charged() == 49


def test_a_form_cannot_name_another_reservation_or_none():
    first, second = two_tabs()
    _, fields = second.page.buttons["continue"]
    for path in "/pay", "/cart":
        stranger = Tab()
        stranger.load(stranger.browser.post(path, data=fields | {"quantity": 0}, follow_redirects=True))
        stranger.shows("had changed").has(0, 0)
    for hold in f"{first.basket}/1/another-cluster", "999999999/1/another-cluster":
        first.another().press("continue", hold=hold).shows("had changed")
    for hold in "", "one", "9" * 30 + "/1/x":
        assert first.another().press("release", hold=hold).status == 400
    assert first.browser.post("/pay").status_code == 400
    assert first.browser.post("/cart", data={"quantity": 0}).location == "/?problem=other_reservation"
    first.has(1, 0)


def test_returned_tickets_leave_the_page_and_their_refund_waits():
    tab = Tab().reserve(2).pay()
    tab.take_back(2)
    tab.go("/").shows("A refund of $98.00 is waiting", without=["2 tickets ·"])
    tab.press("collect").shows("your money back", without=["is waiting"])
    assert charged() == 0


def test_a_partial_return_refunds_its_part_once():
    tab = Tab().reserve(2).pay()
    tab.take_back(1)
    second = tab.go("/").shows("1 ticket · Booking", "A refund of $49.00 is waiting").another()
    assert Tab().browser.post(tab.page.buttons["collect"][0]).status_code == 404
    for each in tab, second:
        each.press("collect").shows("$49.00 refunded", without=["is waiting"]).has(0, 1)
    assert charged() == 49
    tab.press("refund").shows("your money back").has(0, 0)
    assert charged() == 0


def test_returned_free_tickets_leave_the_page():
    catalog.change_stock({"action": "set", "name": shop.STOCK, "price": 0})
    tab = Tab().press("reserve", quantity=2).press("continue").shows("2 tickets ·", "Free")
    [order] = bazaar.list_orders(account=tab.account)
    for shown in "1 ticket ·", "was returned":
        bazaar.return_order(order["number"], {"quantity": 1})
        tab.go("/").shows(shown, without=["refund"])


def test_an_interrupted_payment_buys_the_tickets_after_a_short_outage():
    tab = Tab().reserve()
    with outage():
        tab.pay().shows("payment of $49.00", "do not pay again")
        tab.go("/").shows("charged only if")
    tab.go("/").shows("$49.00 paid").has(0, 1)


def test_an_interrupted_payment_is_released_after_a_long_outage():
    tab = Tab().reserve()
    with outage():
        tab.pay()
    tab.expire()
    for _ in range(2):
        tab.go("/").shows("Your payment of $49.00 was not charged. Your reservation had expired.")
    assert payments.get(tab.payment).status == "voided"


def test_a_payment_that_cannot_finish_yet_is_shown_as_open():
    tab = Tab().reserve().pay().reserve()
    payments.pay(tab.payment)
    with patch.object(bazaar, "confirm_basket", side_effect=BazaarError("no response", ResponseInfo("", {}))):
        tab.go("/").shows("still completing your payment", "$49.00 paid", without=["Pay $49.00"])


def test_a_failed_capture_stays_on_the_page_and_promises_no_refund():
    tab = Tab().reserve().pay("lapsing")
    tab.go("/").shows("was not charged. Your bank", without=["refund"]).has(0, 0)


def test_the_page_says_that_a_reservation_has_ended():
    tab = Tab().reserve(2)
    tab.expire()
    tab.go("/").shows("Your reservation of 2 tickets has expired").reserve()
    bazaar.cancel_basket(tab.basket)
    tab.go("/").shows("Your reservation of 1 ticket was released", without=["expired"])
    tab.reserve().pay().shows(without=["Your reservation"])


def test_a_closed_sale_says_so_and_honours_its_reservations():
    old, holder = Tab(), Tab().reserve(2)
    modest = Tab().reserve().go("/")
    catalog.change_stock({"action": "set", "name": shop.STOCK, "open": False})
    untrue = ["Sold out", "check back", "try again", " left"]
    assert not Tab().shows("The sale is closed", without=[*untrue, "still pay"]).page.buttons
    old.press("reserve", quantity=1).shows("The sale had closed", without=untrue).has(0, 0)
    modest.press("reserve", quantity=2).shows("The sale had closed", without=untrue).has(1, 0)
    modest.press("continue").pay().has(0, 1)
    holder.go("/").shows("The sale is closed", "still pay", without=untrue).reserve(1).pay().has(0, 1)


def test_an_unknown_reason_in_the_address_is_not_shown():
    tab = Tab()
    for reason in "unknown", "items", "__class__":
        tab.go(f"/?voided={reason}").shows("Your tickets This payment was not charged.")
        tab.go(f"/?problem={reason}").shows("Your tickets We could not change your reservation.")


def test_a_payment_from_before_a_reset_is_not_refunded_to_the_next_owner_of_its_basket_id():
    tab = Tab().reserve().pay()
    old = payments.authorize(Decimal(98), tab.basket, 1, "another-cluster")
    payments.pay(old)
    payments.capture(old)
    tab.go("/").shows("$49.00 paid", without=["$98.00"])
    assert tab.browser.post(f"/bookings/{old}/refund").status_code == 404
    tab.go(f"/return/{old}").shows("lost the reservation", without=["keeps trying"])
    assert payments.get(old).status == "captured"


logging.disable(logging.WARNING)
failures = 0
for name, test in [(name, test) for name, test in globals().items() if name.startswith("test_")]:
    shop.STOCK = secrets.token_hex(8)
    catalog.change_stock({"action": "list", "name": shop.STOCK, "price": 49, "quantity": 10})
    payments.run_sql("DELETE FROM payments")
    try:
        test()
        print("ok", name)
    except (AssertionError, KeyError):
        failures += 1
        print("WRONG", name, traceback.format_exc())
sys.exit(failures)
