"""Hooks for Schemathesis: ignore known false failures, and count answers.

The summary shows how often each failure was ignored.
"""

import atexit
import collections
import json
import os
import re
import threading

import schemathesis

# Check, operation (None: all) and a pattern for the response. The comments say why each is not a bug.
IGNORED = [
    # JSON Schema accepts 3.0 as a whole number, but the service does not.
    ("RejectedPositiveData", None, b"expected a whole number, got "),
    # The key can be in the header or in the body. A schema cannot say that both must be equal.
    ("RejectedPositiveData", "POST /admin/stocks", b"the idempotency keys in the header and in the body differ"),
    # Rules that would make the schemas hard to use for generated clients.
    ("RejectedPositiveData", None, b"stock name must not contain"),
    ("RejectedPositiveData", "POST /admin/stocks", b"must contain a letter or a digit|the action 'set' needs|not both|since needs"),
    ("RejectedPositiveData", "POST /baskets/{id}/change", b"send lines, hold_seconds or both"),
    ("RejectedPositiveData", "POST /baskets/{id}/returns", b"appears twice"),
    # This cluster has no tokens, so its frontend refuses before it reads the request. The catalog has the same handler.
    ("AcceptedNegativeData", "POST /admin/stocks", b"needs a token with the scope 'manage'"),
    # A trade needs its key in the header, a batch in the body. A schema cannot say this.
    ("RejectedPositiveData", "POST /orders", b"send an Idempotency-Key header with the trade"),
    # In its coverage phase, Schemathesis cannot put quotes into a header. It sends an invalid value and calls it valid.
    ("RejectedPositiveData", "POST /orders", rb"with its quotes, got [^\\]*$"),
    # The schema of a line does not depend on hold_seconds.
    ("RejectedPositiveData", None, b"only buys can be held"),
    # Which replicas are voters, and which one leads, is not part of the description.
    ("RejectedPositiveData", "POST /admin/transfer", b"is not a voter"),
    ("RejectedPositiveData", "POST /admin/transfer", b"already leads"),
]

lock = threading.Lock()
statuses = collections.Counter()
ignored = collections.Counter()
failures = collections.Counter()


@schemathesis.hook
def filter_failure(context, failure, case, response):
    """Ignores known false failures."""
    for check, operation, words in IGNORED:
        matches = type(failure).__name__ == check and re.search(words, response.content)
        if matches and operation in (None, case.operation.label):
            with lock:
                ignored[f"{check}: {words.decode()}"] += 1
            return False
    with lock:
        failures.update([type(failure).__name__])
    return True


@schemathesis.hook
def after_call(context, case, response):
    """Counts answers."""
    with lock:
        statuses[response.status_code] += 1


@atexit.register
def write():
    """Writes the counts for summary.py."""
    name = os.environ["FUZZ_SURFACE"]
    requests = [[name, str(status), count] for status, count in sorted(statuses.items())]
    with open(os.environ["FUZZ_COUNTS"], "w", encoding="utf-8") as file:
        json.dump({"requests": requests, "ignored": dict(ignored), "failures": failures.total()}, file)
