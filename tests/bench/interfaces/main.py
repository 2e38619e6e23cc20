"""The driver of scripts/measure/interfaces: measures the chosen rows at each size, and prints the table.

That script checks the arguments, starts PostgreSQL and stops all servers. It runs this program in a directory that has
a cluster.toml, with bazaar and psql in PATH.
"""

import argparse
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import cli_rows
import dataset
import library_rows
import table
from timing import Result, Row, compare


def rows(groups: list[str], size: dataset.Size, libraries: Path) -> Iterator[Row]:
    """Prepares the data as it goes, so measure each row before taking the next."""
    if "import" in groups:
        # These leave a cluster with the stocks. Before any trade, an update needs no --counted-at.
        yield from cli_rows.imports(size)
    else:
        dataset.new_cluster(size.stocks)
    if set(groups) == {"import"}:
        return
    dataset.create_orders(size)
    if "export" in groups:
        dataset.copy_orders_to_postgres()
        yield from cli_rows.exports(size)
    if "follow" in groups:
        yield cli_rows.follow(size)
    if "lists" in groups:
        yield from cli_rows.lists()
    if "check" in groups:
        yield cli_rows.check()
    # The libraries come last, because they add orders.
    if "python" in groups:
        yield from library_rows.python(size, libraries)
    if "typescript" in groups:
        yield from library_rows.typescript(size, libraries)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--groups", required=True)
    parser.add_argument("--sizes", required=True)
    parser.add_argument("--rounds", required=True, type=int)
    parser.add_argument("--libraries", required=True, type=Path)
    options = parser.parse_args()
    # An exception also ends the command that is running.
    for number in signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, lambda *_: sys.exit(130))

    results: dict[str, list[Result]] = {}
    for name in options.sizes.split(","):
        size = dataset.SIZES[name]
        print(f"{name}: {size.stocks:,} stocks, {size.orders:,} orders", file=sys.stderr)
        results[name] = []
        for row in rows(options.groups.split(","), size, options.libraries):
            result = compare(row, options.rounds)
            results[name].append(result)
            times = f"{result.seconds:.3f} s; {row.baseline_name}: {result.baseline_seconds:.3f} s"
            print(f"  {row.title}: {times}", file=sys.stderr)
    print(table.markdown(results))


if __name__ == "__main__":
    main()
