"""Hold the parts of a download plan: its origin, relay health, takeovers, progress and per-chunk timers.

Sets of chunks are bitmaps of ordinals, and times are seconds of the caller's clock.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Final

from ..bitmap import bits_of, iterate
from ..swarm.peer import PeerState

LEAST_PATIENCE_S: Final = 3.0
FIRST_PATIENCE_S: Final = 5.0
"""A live relay that imports nothing for this long has stalled. One that is only slow is helped by work stealing."""

MOST_PATIENCE_S: Final = 30.0
"""Caps the estimated time between offers, which a peer could otherwise raise by offering ever more slowly."""

SLOWER: Final = 2.0
"""Other relays get at least this multiple of this node's longest transfer time before they count as stalled."""

CLAIM_S: Final = 5.0
"""How long a claim keeps other relays from fetching a chunk."""

MAX_CLAIMS: Final = 3
"""Claims honored per chunk, so that a peer that claims and never delivers can delay a chunk but not block it."""

LEAST_CLAIM: Final = 0.1
"""How much a claim counts towards MAX_CLAIMS if it is released at once, as when the origin refuses a stolen chunk."""


@dataclass(slots=True)
class Origin:
    """The nodes that encoded a patch, and the relay through which this node gets chunks out of their site."""

    nodes: frozenset[bytes] = frozenset()
    sites: frozenset[str] = frozenset()  # their sites, except this node's own
    exits: tuple[bytes, ...] = ()  # relays at an origin's site that this node may use, in order of preference
    is_local: bool = False  # whether an origin is at this node's site
    exit: bytes | None = None  # the exit in use; with None, the origins are asked directly
    exit_progress_s: float = 0.0  # when the exit last offered a new chunk or had everything needed

    def is_exit(self, node: bytes) -> bool:
        """Whether `node` is where this node requests the chunks that its site owns."""
        return node == self.exit if self.exit is not None else node in self.nodes

    def is_source(self, peer: PeerState) -> bool:
        """Whether a peer is an origin or shares its site, whose uplink should carry each chunk only once."""
        return peer.node in self.nodes or peer.site in self.sites


@dataclass(slots=True)
class RelayHealth:
    """The relays and owner sites that this node can count on."""

    alive: frozenset[bytes] = frozenset()  # origins and same-site relays that are connected or presumed alive
    presumed_alive: frozenset[bytes] = frozenset()  # same-site relays that this node cannot reach, or not yet
    offline_sites: frozenset[str] = frozenset()  # owner sites whose relays are all offline
    unreliable: set[bytes] = field(default_factory=set)  # peers that offered a chunk and then reported it missing
    failed: set[bytes] = field(default_factory=set)  # relays that did not deliver a claim, or imported nothing
    no_relay_since_s: float = math.inf  # since when this node, which is no relay, has trusted none of its site's relays

    def take_failed(self) -> set[bytes]:
        """Return the relays that have failed since the last call."""
        failed, self.failed = self.failed, set()
        return failed


@dataclass(slots=True)
class Takeovers:
    """The chunks that this node, or another one at its site, has claimed from their assigned relays."""

    taken: int = 0  # chunks that this node has claimed
    taken_at_s: dict[int, float] = field(default_factory=dict)  # by ordinal, as are the tables below
    claimed_until_s: dict[int, float] = field(default_factory=dict)  # when another node's claim expires
    claimed_by: dict[int, bytes] = field(default_factory=dict)
    claim_counts: dict[int, float] = field(default_factory=dict)  # a claim that ended early counts as a fraction

    def take(self, ordinals: int, now_s: float) -> None:
        """Record this node's claim on chunks."""
        self.taken |= ordinals
        for ordinal in iterate(ordinals):
            self.taken_at_s[ordinal] = now_s
            self.claimed_by.pop(ordinal, None)  # the previous holder's release must have no effect

    def grant(self, ordinals: int, until_s: float, by: bytes, me: bytes) -> int:
        """Record the claim of node `by`, and return the chunks granted. Of two concurrent claims the lower ID wins."""
        now_s = until_s - CLAIM_S
        granted = []
        for ordinal in iterate(ordinals):
            if self._is_exhausted(ordinal) or (me < by and self._own_claim_stands(ordinal, now_s)):
                continue
            self.end_claim(ordinal, now_s)
            granted.append(ordinal)
            self.claim_counts[ordinal] = self.claim_counts.get(ordinal, 0.0) + 1
            self.claimed_until_s[ordinal] = until_s
            self.claimed_by[ordinal] = by
        bits = bits_of(granted)
        self.taken &= ~bits
        return bits

    def end_claim(self, ordinal: int, now_s: float) -> None:
        """End another node's claim, if there is one. It counts only for the time that it was held."""
        unused_s = self.claimed_until_s.pop(ordinal, now_s) - now_s
        if unused_s > 0:
            self.claim_counts[ordinal] -= min(unused_s / CLAIM_S, 1 - LEAST_CLAIM)

    def end_claims_of(self, nodes: frozenset[bytes], now_s: float) -> None:
        """End all claims of these nodes."""
        for ordinal, by in self.claimed_by.items():
            if by in nodes:
                self.end_claim(ordinal, now_s)

    def is_claimed(self, ordinal: int, now_s: float) -> bool:
        """Whether another node at this site holds a claim on a chunk, which should therefore arrive soon."""
        return self.claimed_until_s.get(ordinal, 0.0) > now_s

    def unclaimable(self, now_s: float) -> int:
        """Return the chunks that another node holds a claim on, or that have reached MAX_CLAIMS."""
        return bits_of(each for each in self.claim_counts if self._is_exhausted(each) or self.is_claimed(each, now_s))

    def forget(self, ordinal: int) -> None:
        """Drop the records of other nodes' claims on a chunk."""
        self.claim_counts.pop(ordinal, None)
        self.claimed_until_s.pop(ordinal, None)
        self.claimed_by.pop(ordinal, None)

    def _is_exhausted(self, ordinal: int) -> bool:
        return self.claim_counts.get(ordinal, 0.0) + 1 > MAX_CLAIMS

    def _own_claim_stands(self, ordinal: int, now_s: float) -> bool:
        return now_s < self.taken_at_s.get(ordinal, -math.inf) + CLAIM_S and bool(self.taken >> ordinal & 1)


@dataclass(slots=True)
class Progress:
    """How fast relays and owner sites import chunks, which decides when one of them counts as stalled."""

    began_s: float = 0.0
    last_s: dict[object, float] = field(default_factory=dict)  # relay ID or owner site -> its last new chunk
    counted: dict[bytes, int] = field(default_factory=dict)  # peer -> chunks already counted as its progress
    mean_interval_s: float = FIRST_PATIENCE_S  # between two new chunks of one relay or site
    deviation_s: float = 0.0
    mean_transfer_s: float = 0.0  # from this node's request to another site until the chunk arrived
    max_transfer_s: float = 0.0
    last_arrival_s: float = math.inf  # of a chunk from another site

    def note(self, who: object, now_s: float) -> None:
        """Record that a relay or an owner site has a new chunk."""
        interval = self.silent_s(who, now_s)
        self.deviation_s += (abs(interval - self.mean_interval_s) - self.deviation_s) / 4
        self.mean_interval_s += (interval - self.mean_interval_s) / 8
        self.last_s[who] = now_s

    def note_transfer(self, took_s: float, now_s: float) -> None:
        """Record that a chunk arrived from another site, `took_s` after its request."""
        self.last_arrival_s = now_s
        self.mean_transfer_s += (took_s - self.mean_transfer_s) / 8
        self.max_transfer_s = max(self.max_transfer_s, took_s)

    def silent_s(self, who: object, now_s: float) -> float:
        """Return how long a relay or an owner site has had no new chunk."""
        return now_s - self.last_s.get(who, self.began_s)

    def stall_timeout_s(self) -> float:
        """Return how long a relay or site may be silent before the next rank takes over.

        It is doubled while no node has received anything, since the chunks may be large or all links slow.
        """
        estimate_s = min(self.mean_interval_s + 4 * self.deviation_s, MOST_PATIENCE_S)
        wait_s = max(LEAST_PATIENCE_S, estimate_s, SLOWER * self.max_transfer_s)
        return wait_s if self.max_transfer_s or self.last_s else 2 * wait_s


@dataclass(slots=True)
class ChunkTimers:
    """Times, by ordinal, that delay or space out the requests for a chunk."""

    expected_since_s: dict[int, float] = field(default_factory=dict)  # a remote relay should be about to get it
    offered_since_s: dict[int, float] = field(default_factory=dict)  # a neighbor with a slow uplink offers it
    slow_since_s: dict[int, float] = field(default_factory=dict)  # its relay at this site is considered slow
    refused_until_s: dict[int, float] = field(default_factory=dict)  # the origin's site has refused it
    moved_at_s: dict[int, float] = field(default_factory=dict)  # its request was moved to another peer
