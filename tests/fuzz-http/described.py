"""A hook for Schemathesis that ignores known false failures."""

import re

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


def has_float_maximum(case):
    """Whether the request has a maximum such as 3.0. Its error is the same as for any other invalid maximum."""
    body = case.body if isinstance(case.body, dict) else {}
    changes = body.get("changes", [body])
    return any(isinstance(change.get(field), float) for change in changes for field in ("max_quantity", "max_per_account"))


def rejects_each_excess(case, response):
    """Whether a batch has quantities above the limit, and its 200 response has an error for each of them."""
    if case.operation.label != "POST /admin/stocks/batch" or response.status_code != 200:
        return False
    pairs = zip(case.body["changes"], response.json()["data"])
    fields = ("quantity", "on_hand", "max_quantity", "max_per_account")
    excess = [result for change, result in pairs for value in map(change.get, fields) if isinstance(value, int) and value > 10**15]
    return bool(excess) and all("error" in result for result in excess)


@schemathesis.hook
def filter_failure(context, failure, case, response):
    """Returns whether a failure counts."""
    if type(failure).__name__ == "RejectedPositiveData" and b"invalid maximum" in response.content:
        return not has_float_maximum(case)
    if type(failure).__name__ == "AcceptedNegativeData" and rejects_each_excess(case, response):
        return False
    # A batch of stock changes has the rules of a single one.
    label = case.operation.label.replace("/admin/stocks/batch", "/admin/stocks")
    return not any(
        type(failure).__name__ == check and operation in (None, label) and re.search(words, response.content)
        for check, operation, words in IGNORED
    )
