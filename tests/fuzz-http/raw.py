"""Sends broken HTTP to every listener of a cluster, and checks that only valid requests had an effect.

The same seed and case number always send the same bytes.
"""

import argparse
import base64
import collections
import json
import random
import sys
import time
from pathlib import Path

import wire
from cases import Generator, check_answers
from cluster import Cluster
from ledger import Ledger, number_in
from patience import Slow, crowd

# After this many cases, the run trades and compares orders and quantities.
CASES_BETWEEN_CHECKS = 200
# After this many cases, caches and pools have their normal size, and memory can be compared.
CASES_BEFORE_COMPARING = 400
FINDINGS_MAX = 50
SHOWN_BYTES = 600
# Allows for connections between the processes of the cluster.
FILES_MORE_MAX = 32
MEMORY_MORE_BYTES_MAX = 128 << 20
# Shorter runs skip slow clients, which take more than a minute.
SLOW_FROM_S = 60
SETTLE_FILES_S = 40


def send_case(case):
    """Sends a case and reads the answers."""
    stream = wire.connect(case.listener.address)
    methods = case.methods()
    try:
        if case.ending == "open":
            wire.send(stream, case.pieces[:-1], case.pause_s)
            exchange = wire.read_to_end(stream, methods, len(methods) - 1)
            if exchange.end == "left":
                wire.send(stream, case.pieces[-1:], 0)
                exchange = wire.read_to_end(stream, methods, len(methods), exchange.raw)
            return exchange
        wire.send(stream, case.pieces, case.pause_s)
        if case.ending == "reset":
            wire.reset(stream)
            return wire.Exchange()
        if case.ending == "close":
            return wire.Exchange()
        wire.half_close(stream)
        return wire.read_to_end(stream, methods)
    finally:
        stream.close()


class Fuzz:
    """The run."""

    def __init__(self, cluster, seed, out):
        self.cluster, self.seed, self.out = cluster, seed, out
        self.listeners = cluster.listeners()
        self.generator = Generator(seed, self.listeners)
        self.public = self.listeners[0]
        self.ledger = Ledger(self.public.address)
        self.statuses = collections.Counter()
        self.kinds = collections.Counter()
        self.ends = collections.Counter()
        self.findings = []
        self.cases = self.good = 0
        # Resource usage of the processes at the first comparison and at the end.
        self.usage = []

    def find(self, what, case=None):
        """Records a problem, and how to repeat it."""
        lines = [what]
        if case is not None:
            name = f"case-{self.seed}-{case.number}.bin"
            (self.out / name).write_bytes(case.raw)
            host, port = case.listener.address
            lines[0] = f"{case.listener.name}, {case.kind} (case {case.number}): {what}"
            lines.append(f"  bytes: {case.raw[:SHOWN_BYTES]!r}{' ...' if len(case.raw) > SHOWN_BYTES else ''} ({name})")
            lines.append(f"  pieces of {[len(piece) for piece in case.pieces][:8]} bytes, then {case.ending}")
            if len(case.raw) <= SHOWN_BYTES:
                text = base64.b64encode(case.raw).decode()
                lines.append(f"  repeat: echo {text} | base64 -d | nc -N {host} {port}")
            lines.append(f"  repeat: scripts/check/fuzz-http --seed {self.seed} --case {case.number}")
        self.findings.append("\n".join(lines))
        print(self.findings[-1], flush=True)

    def run_case(self, number):
        """Runs one case."""
        case = self.generator.case(number)
        self.cases += 1
        self.kinds[case.kind] += 1
        try:
            exchange = send_case(case)
        except OSError as error:
            self.find(f"cannot connect: {error}", case)
            return
        problem = check_answers(case, exchange)
        self.ledger.record(case, exchange)
        self.ends[exchange.end] += 1
        self.statuses.update((case.listener.name, answer.status) for answer in exchange.answers)
        if problem:
            self.find(problem, case)

    def check(self, number):
        """Checks processes, logs, a trade, and all orders and quantities."""
        # Check logs and processes first, because they explain later failures.
        for line in [*self.cluster.log_errors(), *self.cluster.ended()]:
            self.find(line)
        try:
            self.compare_orders(number)
        except (OSError, RuntimeError) as error:
            self.find(f"cannot compare orders and quantities: {error!r}")
        for line in self.cluster.log_errors():
            self.find(line)

    def compare_orders(self, number):
        """Trades, then compares orders and quantities with the answers."""
        problem = self.trade(number)
        if problem:
            self.find(problem)
        for key, text in self.ledger.compare():
            parts = key.split(".")
            is_case = len(parts) == 3 and parts[0] == str(self.seed) and parts[1].isdigit()
            self.find(f"{key or 'quantities'}: {text}", self.generator.case(int(parts[1])) if is_case else None)

    def trade(self, number):
        """Sends a valid trade; returns a problem or an empty text."""
        key = f"{self.seed}.good.{number}.{self.good}"
        request = self.public.post(random.Random(key), key, key)
        stream = wire.connect(self.public.address)
        wire.send(stream, [request.plain()], 0)
        exchange = wire.read_to_end(stream, {}, 1)
        stream.close()
        answer = exchange.answers[0] if exchange.answers else None
        if answer is None or number_in(answer) is None:
            self.ledger.unknown[key] = request
            return f"a valid trade failed: {answer}"
        self.ledger.record_answer(answer, request)
        self.statuses[self.public.name, answer.status] += 1
        self.good += 1
        return ""

    def crowd(self):
        """Trades while there are many silent connections."""
        count, problem = crowd(self.public, self.cluster.files_max("frontend"), lambda: self.trade("crowd"))
        self.kinds["a silent connection"] += count
        if problem:
            self.find(problem)

    def compare(self, before):
        """Checks that memory and open files of the processes have not grown too much."""
        deadline = time.monotonic() + SETTLE_FILES_S
        while True:
            after = self.cluster.usage()
            grown = [name for name in after if after[name] and after[name][1] > before[name][1] + FILES_MORE_MAX]
            if not grown or time.monotonic() > deadline:
                break
            time.sleep(1)
        # `check` reports processes that have ended.
        if not all(after.values()):
            return
        self.usage = [before, after]
        for name, (memory, files, _) in after.items():
            if memory > before[name][0] + MEMORY_MORE_BYTES_MAX:
                self.find(f"memory of {name} grew by {memory - before[name][0]} bytes")
            if name in grown:
                self.find(f"open files of {name} grew from {before[name][1]} to {files}")

    def run(self, first, seconds):
        """Runs cases from this number on until the time is over."""
        started, number, before = time.monotonic(), first, None
        slow = None
        if seconds >= SLOW_FROM_S:
            # Open many connections first, because they enlarge pools, and memory is compared later.
            self.crowd()
            slow = Slow(self.listeners, self.seed)
        while time.monotonic() < started + seconds and len(self.findings) < FINDINGS_MAX:
            self.run_case(number)
            number += 1
            if number % CASES_BETWEEN_CHECKS == 0:
                self.check(number)
            if number == first + CASES_BEFORE_COMPARING:
                before = self.cluster.usage()
        if slow:
            self.kinds["a slow client"] += slow.count
            for problem in slow.end():
                self.find(problem)
        self.check(number)
        if before and all(before.values()):
            self.compare(before)

    def totals(self):
        """The counts for summary.py."""
        requests = [[name, str(status), count] for (name, status), count in sorted(self.statuses.items())]
        return {
            "cases": self.cases,
            "kinds": dict(self.kinds),
            "ends": dict(self.ends),
            "requests": requests,
            "orders": self.ledger.orders,
            "restocks": self.ledger.restocks,
            "good": self.good,
            "usage": self.usage,
            "findings": self.findings,
        }


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--config", required=True)
    parser.add_argument("--data", required=True)
    parser.add_argument("--out", required=True, type=Path, help="folder for failed cases and counts")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=30)
    parser.add_argument("--first", type=int, default=0, help="the number of the first case")
    parser.add_argument("--case", type=int, help="only this case")
    arguments = parser.parse_args()
    cluster = Cluster(arguments.config, arguments.data, arguments.out)
    try:
        fuzz = Fuzz(cluster, arguments.seed, arguments.out)
    except (OSError, RuntimeError) as error:
        lines = [*cluster.log_errors(), *cluster.ended(), f"cannot read orders and quantities: {error!r}"]
        print("\n".join(lines), flush=True)
        return 1
    try:
        if arguments.case is not None:
            fuzz.run_case(arguments.case)
            fuzz.check(arguments.case)
        else:
            fuzz.run(arguments.first, arguments.seconds)
    finally:
        print(f"  broken HTTP: {fuzz.cases} cases, {len(fuzz.findings)} findings", flush=True)
        (arguments.out / f"raw-{arguments.seed}-{arguments.first}.json").write_text(json.dumps(fuzz.totals()))
    return 1 if fuzz.findings else 0


if __name__ == "__main__":
    sys.exit(main())
