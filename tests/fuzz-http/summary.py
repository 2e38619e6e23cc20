"""Prints a summary of a run of scripts/check/fuzz-http from the counts in its folder."""

import collections
import json
import sys
from pathlib import Path


def merged(documents, field):
    """Adds up a field with counts by name."""
    return sum((collections.Counter(document.get(field, {})) for document in documents), collections.Counter())


def print_requests(title, documents):
    """Prints answers by listener and status."""
    counts = collections.defaultdict(collections.Counter)
    for document in documents:
        for name, status, count in document["requests"]:
            counts[name][status] += count
    print(f"\n{title}: {sum(sum(of.values()) for of in counts.values())} answers")
    for name, of in counts.items():
        cells = ", ".join(f"{count} x {status}" for status, count in sorted(of.items()))
        print(f"  {name:<20}{sum(of.values()):>9}   {cells}")


def print_counts(title, counts):
    """Prints counts by name, the largest first."""
    print(f"\n{title}")
    for name, count in counts.most_common():
        print(f"  {count:>9}  {name}")


def print_usage(documents):
    """Prints the resource usage at the first and at the last comparison."""
    usage = [document["usage"] for document in documents if document["usage"]]
    if not usage:
        return
    print(f"\n{'process':<20}{'memory MiB':>16}{'files':>16}{'threads':>16}")
    for name, before in usage[0][0].items():
        after = usage[-1][1][name]
        pairs = zip((before[0] >> 20, *before[1:]), (after[0] >> 20, *after[1:]), strict=True)
        print(f"  {name:<18}" + "".join(f"{f'{was} -> {now}':>16}" for was, now in pairs))


def main():
    folder = Path(sys.argv[1])
    openapi = [json.loads(file.read_text()) for file in sorted(folder.glob("openapi-*.json"))]
    files = sorted(folder.glob("raw-*.json"), key=lambda file: file.stat().st_mtime)
    raw = [json.loads(file.read_text()) for file in files]
    print_requests("Requests from the OpenAPI descriptions", openapi)
    print_counts("Ignored failures (see tests/fuzz-http/described.py)", merged(openapi, "ignored"))
    print_requests("Broken HTTP", raw)
    print_counts(f"Cases: {sum(document['cases'] for document in raw)}", merged(raw, "kinds"))
    print_counts("How connections ended", merged(raw, "ends"))
    for field, text in [("orders", "orders"), ("restocks", "restocks"), ("good", "valid trades between cases")]:
        print(f"{sum(document[field] for document in raw):>11}  {text}")
    print_usage(raw)
    findings = sum(len(document["findings"]) for document in raw)
    failures = sum(document["failures"] for document in openapi)
    print(f"\nfindings: {findings} with broken HTTP, {failures} with requests from the descriptions")


if __name__ == "__main__":
    main()
