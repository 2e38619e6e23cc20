"""Valid HTTP requests whose content Schemathesis cannot produce, for listeners that accept JSON."""

import gzip
import json

from kinds import MAYBE, MUST, NEVER, Kind
from listeners import as_json

# Larger than the limits for a trade and for a batch.
LARGE_BODY_BYTES, LARGE_BATCH_BYTES = 17_000, 5 << 20
NESTED_MAX = 100_000


def with_header(name, values):
    """Replaces or adds a header."""

    def make(random, request):
        value = random.choice(values)
        request.headers = [header for header in request.headers if header[0] != name]
        request.headers += [(name, one) for one in (value if isinstance(value, list) else [value])]
        return request.plain()

    return make


def replaced(field, literal):
    """Replaces the value of a field with this literal text."""

    def change(random, body):
        marked = {**body, field: "MARK"}
        return as_json(marked).replace(b'"MARK"', literal)

    return change


def changed(*changes):
    """Applies one of these changes to the body."""

    def make(random, request):
        one = json.loads(request.body) if request.body.startswith(b"{") else {"name": "x", "quantity": 1}
        request.body = random.choice(changes)(random, one)
        return request.plain()

    return make


def with_value(names, literals):
    """Gives the first of these fields that exists one of these values."""

    def change(random, body, literal):
        name = next((name for name in names if name in body), names[0])
        return replaced(name, literal)(random, body)

    return changed(*[lambda random, body, literal=literal: change(random, body, literal) for literal in literals])


def nested(opening):
    """A body with deep nesting."""

    def change(random, body):
        return opening * random.choice([10, 127, 128, 129, 2_000, NESTED_MAX])

    return change


def bomb(random, request):
    """A small compressed body that is large when decompressed."""
    request.headers += [("content-encoding", random.choice(["gzip", "deflate", "br", "identity, gzip", "x"]))]
    request.body = gzip.compress(b" " * 5_000_000 + request.body, mtime=0)
    return request.plain()


def over_limit(random, request):
    """A body over the size limit, with a length or in chunks."""
    more = LARGE_BATCH_BYTES if request.target == "/orders/batch" else LARGE_BODY_BYTES
    request.body = request.body[:-1] + b" " * more + request.body[-1:]
    return request.plain() if random.random() < 0.5 else request.in_chunks([random.randint(1, 5_000)])


def with_bad_key(random, request):
    """An invalid idempotency key, or two."""
    if request.target == "/orders/batch":
        # The keys of a batch are in the body.
        request.target = "/orders"
    return with_header("idempotency-key", KEYS)(random, request)


def truncated(random, body):
    """The body is incomplete."""
    return as_json(body)[: random.randint(0, len(as_json(body)) - 1)]


def with_more(random, body):
    """More data follows the body."""
    return as_json(body) + random.choice([b" x", b"{}", b"\x00", as_json(body)])


def doubled(random, body):
    """The body has a field twice."""
    name = random.choice(list(body))
    return as_json(body)[:-1] + b"," + as_json({name: body[name]})[1:]


def with_byte_order_mark(random, body):
    """The body starts with a byte order mark."""
    return b"\xef\xbb\xbf" + as_json(body)


def in_characters(name):
    """The body has another character encoding."""
    return lambda random, body: as_json(body).decode().encode(name)


def with_bad_text(random, body):
    """A field is not UTF-8."""
    return as_json(body).replace(b":", b':"\xff","x":', 1)


def after_bad_text(random, body):
    """The body starts with a byte that is not UTF-8."""
    return b"\xff" + as_json(body)


QUANTITIES = [
    b"1e3", b"1000000000001e9", b"-0", b"1.0", b"NaN", b"Infinity", b"0x5", b"05", b"1" + b"0" * 400, b"--1", b"1 2",
]
NAMES = [b'"../x"', b'"\\ud800"']
KEYS = ["", "x" * 256, "\xe9", "a\tb", ["a", "b"], ["same", "same"]]
MEDIA_TYPES = [
    "text/plain", "application/xml", "", "application/jsonx", "application/json, text/plain",
    "multipart/form-data; boundary=x", ["application/json", "text/plain"], "application/vnd.bazaar.record.v4", "\xff",
    "application", "text/plain; application/json",
]
CHARACTER_SETS = [in_characters(name) for name in ("utf-16", "utf-16-be", "utf-32")]
NESTED = [nested(b"["), nested(b'{"a":'), nested(b'{"name":[')]
NAME_FIELDS = ("name", "stock_name")

BODIES = [
    Kind("an invalid quantity", NEVER, MUST, with_value(("quantity",), QUANTITIES)),
    Kind("an invalid name", NEVER, MUST, with_value(NAME_FIELDS, NAMES)),
    Kind("a truncated body", NEVER, MUST, changed(truncated)),
    Kind("data after the body", NEVER, MUST, changed(with_more)),
    Kind("a field twice", NEVER, MUST, changed(doubled)),
    Kind("a byte order mark", NEVER, MUST, changed(with_byte_order_mark)),
    Kind("another character encoding", NEVER, MUST, changed(*CHARACTER_SETS)),
    Kind("invalid UTF-8", NEVER, MUST, changed(with_bad_text, after_bad_text)),
    # The listener may reject these before it has read the whole body, and close the connection.
    Kind("a deeply nested body", NEVER, MAYBE, changed(*NESTED), refusals_max=2),
    Kind("a body over the size limit", NEVER, MAYBE, over_limit, refusals_max=2),
    Kind("a compressed body", NEVER, MAYBE, bomb),
    Kind("another media type", NEVER, MAYBE, with_header("content-type", MEDIA_TYPES)),
    Kind("an invalid idempotency key", NEVER, MAYBE, with_bad_key),
]
