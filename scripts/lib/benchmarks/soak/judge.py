"""Judge a response by the weights that really made its tokens, and by what the router had confirmed to the trainer."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

HUNG: Final = -1
"""The status of a request that its client gave up. One whose connection broke has 0."""
_TOKEN: Final = re.compile(rb"w(-?\d+)@([\w-]+)@([\d.]+);")
_LABEL: Final = re.compile(rb'"weight_version_start": ?(\d+), ?"weight_version_end": ?(\d+)')
_ABORT: Final = re.compile(rb'"finish_reason": ?(?:\{"type": ?)?"abort"')


class Token(NamedTuple):
    """What an engine says of one token. All times in a run are those of the machine's monotonic clock."""

    weights: int
    host: str
    made_s: float


class Event(NamedTuple):
    """A line of the trainer's journal. `kind` is "paused", "emptied", "updated" or "resuming", or one for the reader.

    "emptied" follows "paused" if every host confirmed a pause that aborts. "resuming" precedes the call.
    """

    at_s: float
    kind: str
    version: int = 0


@dataclass(frozen=True)
class Exchange:
    """A request for `length` tokens, and as much of its response as arrived."""

    status: int
    body: bytes
    length: int
    constraint: Mapping[str, int] = field(default_factory=dict)
    is_streamed: bool = True
    sent_s: float = 0.0
    ended_s: float = 0.0

    @property
    def tokens(self) -> list[Token]:
        """The tokens that the client got."""
        return [Token(int(each[0]), each[1].decode(), float(each[2])) for each in _TOKEN.findall(self.body)]


def judge(exchange: Exchange) -> str:
    """Return the outcome of one request.

    "exact": the label names the weights of the first and the last token. "covering": it also names a version that was
    served while the request ran, but made none of its tokens. "superseded": its `max_version` was refused as too old.
    "aborted": it says that it is incomplete. "lost": the client can tell that it failed. Or "hung", or "wrong".
    """
    body, constraint = exchange.body, exchange.constraint
    weights = [each.weights for each in exchange.tokens]
    if not all(constraint.get("min_version", 0) <= each <= constraint.get("max_version", each) for each in weights):
        return "wrong"  # even if the response then failed
    if exchange.status == HUNG:
        return "hung"
    if exchange.status == 409 and "max_version" in constraint and b"superseded" in body:
        return "superseded"
    if exchange.status == 499:
        return "aborted"
    if exchange.status != 200 or (exchange.is_streamed and not body.endswith(b"data: [DONE]\n\n")):
        return "lost"
    is_aborted = bool(_ABORT.search(body))
    if is_aborted and not weights:
        return "aborted"
    labels = _LABEL.findall(body)
    if not labels or (len(weights) != exchange.length and not is_aborted):
        return "wrong"
    start, end = map(int, labels[-1])
    order = [constraint.get("min_version", 0), start, *weights, end, constraint.get("max_version", end)]
    if order != sorted(order):
        return "wrong"
    return "aborted" if is_aborted else "exact" if (start, end) == (weights[0], weights[-1]) else "covering"


def breach(exchange: Exchange, journal: Iterable[Event]) -> str:
    """Return how a request's tokens contradict a confirmed pause or update, or "".

    A request that is sent during a pause starts after it, with the last confirmed version or a later one. One that
    was sent before may run on at a host that missed the pause, unless every host confirmed it.
    """
    tokens = exchange.tokens
    paused_s = emptied_s = math.inf
    floor = 0
    for event in (*journal, Event(math.inf, "resuming")):
        if event.kind == "paused":
            paused_s = min(paused_s, event.at_s)
        elif event.kind == "emptied":
            emptied_s = min(emptied_s, event.at_s)
        elif event.kind == "updated" and min(event.at_s, paused_s) < exchange.sent_s:
            floor = event.version
        elif event.kind == "resuming":
            since_s = paused_s if paused_s < exchange.sent_s else emptied_s
            if made := next((each for each in tokens if since_s < each.made_s < event.at_s), None):
                return f"{made.host} generated with version {made.weights} during a confirmed pause"
            paused_s = emptied_s = math.inf
    if old := next((each for each in tokens if each.weights < floor), None):
        return f"{old.host} generated with version {old.weights} after the update to {floor} was confirmed"
    return ""
