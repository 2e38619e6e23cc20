"""Attacks the checkout of the README, as client/typescript/tests/purchases.ts does.

tests/e2e/api/packages.rs saves the README's code as checkout.py, and runs this with the URL of a frontend. The tokens
"web" and "worker" have one name, and "stranger" has another.
"""

import secrets
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import checkout
from checkout import Payment, finish_purchase, start_purchase
from stock_bazaar import Bazaar

owner, web, worker, stranger = (
    Bazaar(sys.argv[1], token=token, authority="certs/authority.pem") for token in ("test", "web", "worker", "stranger")
)
# Like those of Stripe, PayPal, Adyen and Mollie.
IDS = ["cs_test_" + "a1B2" * 15, "pi_3MtwBwLkdIwHu7ix28a3tqPa", "5O190127TN364715T", "8815658961765250", "tr_7UhSN1zu"]
payments, shown, charged, refunded = {}, {}, {}, set()


def create_payment(key, cents, metadata):
    assert len(key) <= 45 and type(cents) is int and all(type(value) is str for value in metadata.values())
    payment = payments.setdefault(key, Payment(f"{IDS[len(payments) % len(IDS)]}{len(payments)}", True, metadata))
    shown.setdefault(payment.id, cents)
    return key


def refund(payment):
    assert payment.id in charged
    refunded.add(payment.id)


checkout.create_payment, checkout.refund = create_payment, refund


def lines(quantity):
    return [{"name": "Mug", "type": "buy", "quantity": quantity}]


def start(attempt=None, client=web):
    checkout.bazaar = client
    return payments.get(start_purchase(attempt or secrets.token_hex(12), {"Mug": 2}))


def pay(payment):
    charged[payment.id] = shown[payment.id]
    return payment


def finish(payment, client=worker):
    checkout.bazaar = client
    return finish_purchase(payment)


def finish_fails(payment, text, client=worker):
    try:
        finish(payment, client)
    except Exception as error:
        assert text in str(error) and payment.id not in refunded, error
    else:
        raise AssertionError(f"no error with '{text}'")


def assert_refunded(payment, client=worker):
    assert finish(payment, client) == finish(payment, client) == [] and payment.id in refunded


def basket(payment):
    return int(payment.metadata["basket"])


def failed(payment):
    return replace(payment, paid=False)


def set_stock(**fields):
    owner.change_stock({"action": "set", "name": "Mug", **fields})


owner.change_stock({"action": "list", "name": "Mug", "price": 49, "quantity": 1000})

# Tokens of one name share the hold and its payment, which includes shipping. Notices come in parallel and late.
sold = pay(start())
assert shown[sold.id] == 9800 + 490 and start(sold.metadata["attempt"], worker) is sold
with ThreadPoolExecutor() as pool:
    first, *others = pool.map(finish, [sold] * 4)
assert first and others == [first] * 3 and finish(failed(sold)) == finish(sold, stranger) == first
assert start(sold.metadata["attempt"]) is None

# A token with another name gets its own hold, which the first payment does not pay for.
unpaid = start(sold.metadata["attempt"], stranger)
assert unpaid is not sold and finish(failed(unpaid), stranger) == []

# It cannot end the hold of the shop. That hold expires and the price rises: the customer only gets a refund.
late = pay(start())
finish_fails(late, "the same name", stranger)
web.change_basket(basket(late), {"hold_seconds": 1})
deadline = time.monotonic() + 120
while web.get_basket(basket(late))["state"] == "held":
    assert time.monotonic() < deadline
    time.sleep(0.05)
set_stock(price=79)
assert start(late.metadata["attempt"]) is None
assert_refunded(late, stranger)

# A payment fails, and then succeeds after all.
payment = start()
assert finish(failed(payment)) == []
assert_refunded(pay(payment))

# Both notices arrive at once.
with ThreadPoolExecutor() as pool:
    for payment in [pay(start()) for _ in range(10)]:
        list(pool.map(finish, [payment, failed(payment), payment]))

# The hold is changed in another tab.
payment = pay(start())
web.change_basket(basket(payment), {"lines": lines(5)})
assert_refunded(payment)

# A count leaves too few.
payment = pay(start())
set_stock(on_hand=1)
assert_refunded(payment)
set_stock(on_hand=1000)

# After a restore or in a new cluster, the basket is missing or belongs to another purchase.
payment = pay(start())
finish_fails(replace(payment, metadata={**payment.metadata, "basket": "999999"}), "not found")
finish_fails(replace(payment, metadata={**payment.metadata, "attempt": "earlier"}), "another purchase")
assert finish(payment)

orders = list(owner.list_orders(name="Mug"))
kept = sum(cents for id, cents in charged.items() if id not in refunded)
assert kept == sum(order["price"] * order["quantity"] * 100 + 490 for order in orders)

# With a coupon, the customer pays less than the total of the goods.
checkout.SHIPPING_CENTS -= 1000
payment = pay(start())
assert charged[payment.id] == 15800 - 510 and finish(payment) and payment.id not in refunded
orders = list(owner.list_orders(name="Mug"))

# A notice that comes after a return buys nothing.
web.return_basket(basket(sold))
assert finish(sold) == first and len(list(owner.list_orders(name="Mug"))) == len(orders) + 1

# Somebody else changes and confirms the hold.
payment = pay(start())
web.confirm_basket(web.change_basket(basket(payment), {"lines": lines(5)})["id"])
finish_fails(payment, "another total")
print(f"{len(charged)} payments, {len(refunded)} refunds")
