"""Times a job and its baseline in turns."""

import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from commands import Command, run

# Lets the servers finish what the previous command has left them.
PAUSE_S = 0.03


@dataclass(frozen=True)
class Row:
    title: str
    product: Command
    baseline_name: str
    baseline: Command
    # Runs before each round, and is not timed.
    prepare: Callable[[], None] = lambda: None
    # A library's peak would mostly be that of its interpreter.
    shows_memory: bool = True


@dataclass(frozen=True)
class Result:
    """The medians of a row's rounds."""

    row: Row
    seconds: float
    baseline_seconds: float
    peak_mib: float


def measure(command: Command) -> tuple[float, float]:
    """Returns the command's seconds and its peak memory in MiB. It may report its own time, as stopwatch.py does."""
    time.sleep(PAUSE_S)
    # Linux counts a parent's memory in its child's peak, so the parent must be smaller than Python.
    seconds, messages = run(["time", "--format=%M", "--output=peak-kib", *command])
    if reported := re.search(r"^seconds=(.+)$", messages, re.MULTILINE):
        seconds = float(reported[1])
    return seconds, int(Path("peak-kib").read_text()) / 1024


def compare(row: Row, rounds: int) -> Result:
    product, baseline = [], []
    for _ in range(rounds):
        row.prepare()
        product.append(measure(row.product))
        baseline.append(measure(row.baseline))
    return Result(
        row,
        seconds=median(seconds for seconds, _ in product),
        baseline_seconds=median(seconds for seconds, _ in baseline),
        peak_mib=median(mib for _, mib in product),
    )
