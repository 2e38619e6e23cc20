"""Builds and runs command lines."""

import os
import shlex
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import endpoint

Command = list[str]

HERE = Path(__file__).parent
COMMAND_MAX_S = 180


def bazaar(*words: str | int) -> Command:
    return ["bazaar", "--config", str(Path("cluster.toml").resolve()), *map(str, words)]


def psql(*statements: str) -> Command:
    return ["psql", "-qX", "-v", "ON_ERROR_STOP=1", *(f"--command={statement}" for statement in statements)]


def curl(path: str) -> Command:
    return ["curl", "-qfsS", endpoint.URL + path, *(["--cacert", endpoint.CA] if endpoint.CA else [])]


def copy_pages(path: str) -> Command:
    return [sys.executable, str(HERE / "copy_pages.py"), path]


def run(command: Command) -> tuple[float, str]:
    """Runs a command with its output in a file, and returns its seconds and its stderr. Exits if it fails."""

    def give_up(*_: object) -> None:
        sys.exit(f"error: {shlex.join(command)} took more than {COMMAND_MAX_S} s")

    # With a timeout, Popen.wait polls, which would add up to 50 ms to the time.
    signal.signal(signal.SIGALRM, give_up)
    with open("stdout", "wb") as stdout, open("stderr", "wb") as stderr:
        start = time.monotonic()
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr, process_group=0)
        try:
            signal.alarm(COMMAND_MAX_S)
            process.wait()
            seconds = time.monotonic() - start
        finally:
            signal.alarm(0)
            if process.returncode is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGTERM)
                process.wait()
    messages = Path("stderr").read_text()
    if process.returncode != 0:
        sys.exit(f"error: {shlex.join(command)} failed:\n{messages[-2000:]}")
    return seconds, messages
