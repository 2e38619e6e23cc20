"""The rows for the client libraries. python_jobs.py and node_jobs.mjs do the work."""

from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from commands import HERE, Command
from dataset import Size
from timing import Row


class Job(NamedTuple):
    name: str
    # With a place for the amount.
    title: str
    usual_amount: int


JOBS = [
    Job("lookups", "{} lookups in turn", 200),
    Job("trades", "{} trades in turn", 100),
    Job("parallel-lookups", "{} lookups, 64 at once", 320),
    Job("parallel-trades", "{} trades, 64 at once", 320),
    Job("batch", "3 batches of {} trades", 800),
    Job("basket", "3 baskets of {} lines", 200),
    Job("list", "a list of {} orders", 10_000),
    Job("stream", "a stream of {} events", 10_000),
]
ASYNCIO_JOBS = [job for job in JOBS if job.name in ("parallel-lookups", "parallel-trades", "stream")]


def rows(client: str, baseline_name: str, program: Command, jobs: list[Job], size: Size) -> Iterator[Row]:
    for job in jobs:
        # A title is the same for both sizes, so it has the usual amount.
        title = f"{client}: {job.title.format(f'{job.usual_amount:,}')}"
        work = [job.name, str(job.usual_amount * size.scale)]
        yield Row(title, [*program, "library", *work], baseline_name, [*program, "plain", *work], shows_memory=False)


def python(size: Size, libraries: Path) -> Iterator[Row]:
    program = [str(libraries / "python/venv/bin/python"), str(HERE / "python_jobs.py")]
    yield from rows("Python", "`http.client`", [*program, "blocking"], JOBS, size)
    yield from rows("Python with asyncio", "aiohttp", [*program, "asyncio"], ASYNCIO_JOBS, size)


def typescript(size: Size, libraries: Path) -> Iterator[Row]:
    program = ["node", str(HERE / "node_jobs.mjs"), (libraries / "typescript/dist/index.js").as_uri()]
    yield from rows("TypeScript", "`node:http`", program, JOBS, size)
