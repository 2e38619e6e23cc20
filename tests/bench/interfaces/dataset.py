"""Creates the stocks and orders that the rows work on."""

import csv
import json
import operator
import sys
from dataclasses import dataclass
from pathlib import Path

import endpoint
from commands import bazaar, psql, run


@dataclass(frozen=True)
class Size:
    stocks: int
    orders: int
    # Multiplies the work of a library job.
    scale: int


SIZES = {"usual": Size(10_000, 100_000, scale=1), "large": Size(100_000, 1_000_000, scale=10)}
QUANTITY = 900_000_000
BATCH_ORDERS = 2000
ACCOUNTS = 49_999
ORDER_COLUMNS = {
    "number": "bigint primary key",
    "name": "text",
    "type": "text",
    "quantity": "int",
    "price": "numeric(14, 2)",
    "stock_version": "bigint",
    "time": "timestamptz",
    "returned": "int",
    "key": "text unique",
    "account": "text",
}


def stock_name(index: int) -> str:
    return f"SKU-{index:06}"


def price(index: int, cents: int = 99) -> str:
    return f"{1 + index % 500}.{cents:02}"


def write_stocks_csv(count: int, cents: int = 99, quantity: int = QUANTITY) -> None:
    with open("stocks.csv", "w") as file:
        file.write("name,price,quantity\n")
        file.writelines(f"{stock_name(index)},{price(index, cents)},{quantity}\n" for index in range(count))


def new_cluster(stocks: int) -> None:
    """Replaces the cluster with one that has GameStart and this many other stocks."""
    if Path("data").exists():
        run(bazaar("cluster", "reset", "--yes"))
    prices = {"GameStart": "15.99"} | {stock_name(index): price(index) for index in range(stocks)}
    with open("stocks.toml", "w") as file:
        file.writelines(
            f'[[stock]]\nname = "{name}"\nprice = {amount}\nquantity = {QUANTITY}\n' for name, amount in prices.items()
        )
    run(bazaar("cluster", "start"))


def trade(index: int, stocks: int) -> dict[str, str | int]:
    """A tenth of the trades are by 'dealer', who buys each numbered stock once. Another tenth are for GameStart."""
    account = f"c{index % ACCOUNTS}"
    match index % 10:
        case 0:
            name, account = stock_name(index // 10 % stocks), "dealer"
        case 1:
            name = "GameStart"
        case _:
            name = stock_name(index * 7 % stocks)
    return {"key": endpoint.new_key(), "name": name, "type": "buy", "quantity": 1, "account": account}


def rare_stock(size: Size) -> str:
    """Returns a stock that only 'dealer' buys, in one of the last hundred orders."""
    return stock_name(size.stocks - 10)


def create_orders(size: Size) -> None:
    connection = endpoint.connect()
    for first in range(0, size.orders, BATCH_ORDERS):
        body = {"orders": [trade(index, size.stocks) for index in range(first, first + BATCH_ORDERS)]}
        connection.request("POST", "/orders/batch", json.dumps(body), {"Content-Type": "application/json"})
        response = connection.getresponse().read()
        if (at := response.find(b'"error"')) >= 0:
            sys.exit(f"error: cannot create the orders: {response[at : at + 300]!r}")


def copy_orders_to_postgres() -> None:
    """Gives PostgreSQL the cluster's orders, with the same indexes."""
    values = operator.itemgetter(*ORDER_COLUMNS)
    with open("orders.csv", "w", newline="") as file:
        for page in endpoint.pages("/orders"):
            csv.writer(file).writerows(map(values, json.loads(page)["data"]))
    columns = ", ".join(f"{name} {kind}" for name, kind in ORDER_COLUMNS.items())
    run(
        psql(
            "drop table if exists orders",
            f"create table orders ({columns})",
            r"\copy orders from orders.csv csv",
            "create index on orders (name, number)",
            "create index on orders (account, number)",
            "vacuum analyze orders",
            "checkpoint",
        )
    )
