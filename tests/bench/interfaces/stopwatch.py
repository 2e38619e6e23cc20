"""Lets a program report its own time to timing.py, so that starting the interpreter does not count."""

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def stopwatch() -> Iterator[None]:
    start = time.monotonic()
    yield
    print(f"seconds={time.monotonic() - start}", file=sys.stderr)
