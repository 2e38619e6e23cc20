"""Test cases: the data for one connection, and checks of the answers. Seed and number determine a case."""

import random
from dataclasses import dataclass, field

from bodies import BODIES
from ends import ENDS
from heads import HEADS, mutant
from kinds import MAYBE, MUST, NEVER, Kind
from listeners import Peers
from protocols import preamble

# Long enough for the listener to read the previous part.
PAUSE_S = 0.002


@dataclass
class Case:
    """The data for one connection."""

    number: int
    kind: str
    listener: object
    # Valid requests before and after the tested one.
    before: list = field(default_factory=list)
    request: object = None
    later: list = field(default_factory=list)
    pieces: list = field(default_factory=list)
    pause_s: float = 0.0
    # "half": shuts down writing, then reads to the end. "open": sends the last piece after all earlier requests were
    # answered. "close" and "reset": end the connection without reading.
    ending: str = "half"
    # Random changes have an unknown effect.
    is_changed: bool = False
    executed: str = MUST
    continued: str = MUST
    refusals_max: int = 1

    @property
    def raw(self):
        """All bytes."""
        return b"".join(self.pieces)

    def methods(self):
        """The methods of all requests by their ids."""
        return {one.request_id: one.method for one in self.requests()}

    def requests(self):
        """All requests in their order."""
        return [*self.before, *([self.request] if self.request else []), *self.later]


class Generator:
    """Generates cases from a seed."""

    def __init__(self, seed, listeners):
        self.seed = seed
        self.listeners = listeners
        self.weights = [listener.weight for listener in listeners]

    def case(self, number):
        """The case with this number."""
        chance = random.Random(f"{self.seed}/{number}")
        listener = chance.choices(self.listeners, self.weights)[0]
        case = Case(number, "", listener)
        if isinstance(listener, Peers) or chance.random() < 0.04:
            return self.other_protocol(case, chance)
        way = chance.random()
        if way < 0.10:
            return self.early_end(case, chance)
        if way < 0.20:
            return self.split(case, chance)
        kinds = HEADS + (ENDS if listener.reads_body else [])
        if listener.takes_json and way < 0.50:
            kinds = [kind for kind in BODIES if kind.name not in listener.skips]
        return self.around(case, chance, chance.choice(kinds))

    def name(self, case, part):
        """A unique key or request id."""
        return f"{self.seed}.{case.number}.{part}"

    def good(self, case, chance, part):
        """A valid request."""
        if chance.random() < 0.5:
            return case.listener.get(chance, self.name(case, part))
        return self.post(case, chance, part)

    def post(self, case, chance, part):
        """A valid POST request."""
        return case.listener.post(chance, self.name(case, part), self.name(case, part))

    def around(self, case, chance, kind: Kind):
        """A broken request between valid ones."""
        case.kind, case.refusals_max = kind.name, kind.refusals_max
        case.executed, case.continued = kind.executed, kind.continued
        case.is_changed = kind.make is mutant
        case.before = [self.good(case, chance, f"b{turn}") for turn in range(chance.choice([0, 0, 0, 1, 2]))]
        case.request = self.post(case, chance, "x")
        middle = kind.make(chance, case.request)
        if not kind.is_cut:
            case.later = [self.good(case, chance, f"a{turn}") for turn in range(chance.choice([0, 1, 1, 2]))]
        if case.is_changed:
            # A changed HEAD request makes it unclear where answers end.
            for one in case.later:
                one.method = one.method.replace("HEAD", "GET")
        before = b"".join(one.plain() for one in case.before)
        later = b"".join(one.plain() for one in case.later)
        if kind.continued == MUST and case.later and chance.random() < 0.3:
            case.ending = "open"
            last = case.later[-1].plain()
            case.pieces = [(before + middle + later)[: -len(last)], last]
        else:
            case.pieces = self.delivered(case, chance, before + middle + later)
        return case

    def delivered(self, case, chance, raw):
        """Splits the data into one piece, a few, or single bytes."""
        way = chance.random()
        if way < 0.7 or len(raw) < 2:
            return [raw]
        if way < 0.95 or len(raw) > 1_500:
            marks = sorted(chance.sample(range(1, len(raw)), min(len(raw) - 1, chance.randint(1, 3))))
            case.pause_s = PAUSE_S
            return [raw[start:end] for start, end in zip([0, *marks], [*marks, len(raw)], strict=True)]
        return [raw[at : at + 1] for at in range(len(raw))]

    def split(self, case, chance):
        """A valid request in two pieces, then another one. The position of the split grows with the case number."""
        case.kind = "split at every byte"
        case.request = self.post(case, chance, "x")
        case.later = [self.good(case, chance, "a0")]
        raw = case.request.plain() if chance.random() < 0.7 else case.request.in_chunks([5])
        # The listener closes the connection after a request in chunks.
        case.continued = MUST if b"chunked" not in raw else NEVER
        at = 1 + case.number % (len(raw) - 1)
        case.pause_s = PAUSE_S
        case.pieces = [raw[:at], raw[at:], case.later[0].plain()]
        case.ending = "open" if case.continued == MUST and chance.random() < 0.5 else "half"
        return case

    def early_end(self, case, chance):
        """The client disconnects before the request is complete, or before the answer."""
        case.kind = "an early disconnect"
        case.request = self.post(case, chance, "x")
        in_chunks = case.listener.reads_body and chance.random() < 0.3
        raw = case.request.in_chunks([7]) if in_chunks else case.request.plain()
        length = len(raw) if chance.random() < 0.2 else chance.randint(0, len(raw) - 1)
        case.executed = MAYBE if length == len(raw) else NEVER
        case.continued = NEVER
        case.ending = chance.choice(["close", "reset", "half"])
        case.pieces = [raw[:length]]
        return case

    def other_protocol(self, case, chance):
        """Data that is not HTTP/1.1."""
        case.kind = "another protocol"
        case.executed, case.continued, case.refusals_max = NEVER, NEVER, 1
        case.pieces = [preamble(chance)]
        if isinstance(case.listener, Peers):
            if chance.random() < 0.3:
                case.pieces = [b"GET /admin/raft HTTP/1.1\r\nhost: x\r\n\r\n"]
        case.ending = chance.choice(["half", "half", "close", "reset"])
        return case


def check_answers(case, exchange):
    """Returns the first problem with the answers, or an empty text."""
    if isinstance(case.listener, Peers):
        # It may answer in its own protocol.
        return "the connection stayed open" if exchange.end == "silent" else ""
    problem = check_exchange(exchange)
    if problem or case.ending in ("close", "reset"):
        return problem
    left = list(exchange.answers)
    for one in case.before:
        if not left:
            return f"no answer to the earlier request {one.request_id}"
        answer = left.pop(0)
        problem = check_answer(one, answer)
        if problem:
            return problem
    return check_tested(case, exchange, left)


def check_exchange(exchange):
    """Checks rules that hold for all requests."""
    if exchange.malformed:
        return exchange.malformed
    if exchange.end == "silent":
        return "timeout: no answer, and the connection stayed open"
    for answer in exchange.answers:
        if answer.status >= 500 and not is_unavailable(answer):
            return f"status {answer.status}: {answer.body[:200]!r}"
        if answer.status == 503 and "retry-after" not in answer.headers:
            return "503 without Retry-After"
        if answer.request_id is not None and answer.body and "content-type" not in answer.headers:
            return "an answer with a body has no Content-Type"
    return ""


def is_unavailable(answer):
    """Whether the service is temporarily unavailable or does not know the outcome."""
    kinds = (b'"no_leader"', b'"no_quorum"', b'"overloaded"', b'"catalog_unavailable"', b'"outcome_unknown"')
    # Legacy answers have no error kind.
    words = (*kinds, b'"order_no":-1')
    return answer.status in (503, 504) and any(word in answer.body for word in words)


def check_answer(request, answer):
    """Checks the answer to a valid request."""
    if answer.request_id != request.request_id:
        return f"{request.request_id} was answered as {answer.request_id}: {answer.status} {answer.body[:200]!r}"
    if answer.status not in request.statuses and not is_unavailable(answer):
        return f"{request.request_id} got {answer.status}: {answer.body[:200]!r}"
    return ""


def check_tested(case, exchange, left):
    """Checks the answers to the tested request and later ones."""
    if case.is_changed:
        most = case.refusals_max + len(case.later)
        return f"expected at most {most} answers, got {len(left)}" if len(left) > most else ""
    refusals = 0
    while left and refusals < case.refusals_max and not belongs_to(case.later, left[0]):
        answer = left.pop(0)
        refusals += 1
        if answer.status < 400 and case.executed == NEVER:
            return f"the listener executed the broken request: {answer.status} {answer.body[:200]!r}"
        if case.executed == MUST and check_answer(case.request, answer):
            return check_answer(case.request, answer)
    if case.executed == MUST and not refusals:
        return "no answer to a valid request"
    return check_later(case, exchange, left, refusals)


def belongs_to(requests, answer):
    """Whether this is the answer to one of these requests."""
    return any(one.request_id == answer.request_id for one in requests)


def check_later(case, exchange, left, refusals):
    """Checks the answers to the requests after the tested one."""
    if left and case.continued == NEVER:
        return f"the listener answered a request after the broken one: {left[0].status} {left[0].body[:200]!r}"
    if case.continued == MUST and not refusals and case.request is not None:
        return "no answer to the request, although the connection must continue"
    for turn, one in enumerate(case.later):
        if not left:
            if case.continued == MUST or turn > 0:
                return f"no answer to the later request {one.request_id} (connection: {exchange.end})"
            break
        answer = left.pop(0)
        problem = check_answer(one, answer)
        if problem:
            return problem
    return f"unexpected answer: {left[0].status} {left[0].body[:200]!r}" if left else ""
