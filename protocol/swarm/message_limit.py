"""Rate limit one peer's control messages with a token bucket.

While the bucket is overdrawn the connection is not read, so the backlog stays in the sender's kernel. Served requests
and requested data are free; rejected requests are expensive.
"""

from __future__ import annotations

from typing import Final

from ..wire.messages import (
    BlockHave,
    BlockPiece,
    BlockReject,
    BlockRequest,
    Buckets,
    Claim,
    Have,
    Message,
    Piece,
    Ping,
    RangePiece,
    Reject,
    Request,
)

RATE: Final = 2000.0
"""Tokens added per second. An ordinary message costs one."""

BURST: Final = 8000.0
"""The bucket's capacity. A new peer hears of every node and every version at once."""

REFUSAL: Final = 20.0
"""The cost of a rejected request. Honest peers are rejected only occasionally, and then ask another node."""

PING: Final = 20.0
"""The cost of a ping, which needs an answer. Honest peers send at most a few per second."""

BUCKETS: Final = 200.0
"""The cost of bucket digests, whose answer lists every differing bucket. Honest peers send them once a second.
A request for a map of blocks costs the same."""

RANGES: Final = 16
"""A HAVE or CLAIM costs one more token per this many ranges."""

_FREE: Final = (Request, BlockRequest, Piece, BlockPiece, RangePiece)


class MessageLimit:
    """The token bucket of one connection. Times are seconds of the caller's clock."""

    def __init__(self, now_s: float) -> None:
        self._level = BURST
        self._at_s = now_s

    def charge(self, message: Message, now_s: float) -> None:
        """Charge for a received message."""
        if isinstance(message, Buckets):
            self._pay(BUCKETS, now_s)
        elif isinstance(message, BlockHave):
            self._pay((BUCKETS if message.asks else 1.0) + len(message.ranges + message.claims) // RANGES, now_s)
        elif isinstance(message, Have | Claim):
            self._pay(1.0 + len(message.ranges) // RANGES, now_s)
        elif not isinstance(message, _FREE):
            self._pay(PING if isinstance(message, Ping) else 1.0, now_s)

    def charge_reply(self, message: Message, now_s: float) -> None:
        """Charge for a message sent to the peer if it rejects one of its requests."""
        if isinstance(message, Reject | BlockReject):
            self._pay(REFUSAL, now_s)

    def charge_unrequested(self, now_s: float) -> None:
        """Charge for data that was not requested."""
        self._pay(1.0, now_s)

    def wait_s(self, now_s: float) -> float:
        """Return how long to pause reading from the peer, or 0.0 if it is within its limit."""
        return max(0.0, -self._filled(now_s) / RATE)

    def _pay(self, price: float, now_s: float) -> None:
        self._level = self._filled(now_s) - price
        self._at_s = now_s

    def _filled(self, now_s: float) -> float:
        return min(BURST, self._level + (now_s - self._at_s) * RATE)
