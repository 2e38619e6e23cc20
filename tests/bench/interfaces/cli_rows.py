"""The rows for the CLI."""

import itertools
from collections.abc import Iterator

import dataset
from commands import bazaar, copy_pages, curl, psql, run
from timing import Row

PAGES = "the same pages over HTTP"


def imports(size: dataset.Size) -> Iterator[Row]:
    changes = itertools.cycle(range(10, 99))

    def start_empty() -> None:
        dataset.write_stocks_csv(size.stocks)
        dataset.new_cluster(0)
        create = "create table stocks (name text primary key, price numeric(14, 2), quantity bigint)"
        run(psql("drop table if exists stocks", create))

    def change_every_stock() -> None:
        change = next(changes)
        dataset.write_stocks_csv(size.stocks, cents=change, quantity=800_000_000 + change)

    command = bazaar("stocks", "import", "stocks.csv")
    copy = psql(r"\copy stocks from stocks.csv csv header")
    update = psql(
        "create temp table new (like stocks)",
        r"\copy new from stocks.csv csv header",
        "update stocks set price = new.price, quantity = new.quantity from new where new.name = stocks.name",
    )
    yield Row("`stocks import`, new stocks", command, "`COPY`", copy, start_empty)
    yield Row("`stocks import --update`", [*command, "--update"], "`COPY` and `UPDATE`", update, change_every_stock)


def exports(size: dataset.Size) -> Iterator[Row]:
    everything = bazaar("orders", "--after", 0, "--limit", size.orders)
    copy = psql(r"\copy orders to stdout csv header")
    yield Row("all orders as a table", everything, "`COPY`", copy)
    yield Row("all orders as JSON", [*everything, "--output", "json"], "`COPY`", copy)
    yield Row("all orders as JSON, with `--follow`", [*everything, "--follow", "--output", "json"], "`COPY`", copy)
    yield Row("all orders as CSV", bazaar("orders", "--all", "--output", "csv"), "`COPY`", copy)


def follow(size: dataset.Size) -> Row:
    first = bazaar("orders", "--after", 0, "--stock", dataset.rare_stock(size), "--limit", 1)
    return Row("`orders --follow --stock`, a rare stock", [*first, "--follow"], "the same without `--follow`", first)


def lists() -> Iterator[Row]:
    yield Row("`stocks list`", bazaar("stocks", "list"), "curl", curl("/stocks"))
    yield Row("`account`, a position in each stock", bazaar("account", "dealer"), PAGES, copy_pages("/accounts/dealer"))


def check() -> Row:
    return Row("`check`", bazaar("check"), "all events over HTTP", copy_pages("/events"))
