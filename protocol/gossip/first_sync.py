"""Let a new node take the fleet's signed history from its own site, and not from every peer at once."""

from __future__ import annotations

from collections import Counter, deque
from typing import Final

from ..swarm.peer import PeerState
from ..wire.manifest import Header, Manifest, Transition
from .state import Gossip, Learned

LONG_HISTORY_BUCKETS: Final = 96
"""Sets that differ in this many of their 256 buckets differ in about 120 headers or node records."""

_COMPARISONS: Final = 16
"""How many of a node's first set comparisons may detect a long history. Some may be with equally new nodes."""

QUIET_TICKS: Final = 3
BUSY_RECORDS: Final = 32
"""Peers at other sites are consulted after QUIET_TICKS ticks in a row that each brought fewer records than this."""

MOST_TICKS: Final = 30
"""Peers at other sites are consulted after this many ticks at the latest, whatever the neighbors send."""

RETIRED_TICKS: Final = 60
"""Records of a stream's earlier epochs can delay the stream for at most this long. A stolen key could sign many."""


class FirstSync:
    """Decides which peers node `me` leaves out of its first comparison of sets. A node does that only once."""

    def __init__(self, gossip: Gossip, me: bytes) -> None:
        self._gossip = gossip
        self._me = me
        self._site = ""
        self._chances = _COMPARISONS
        self._ticks_left = self._quiet = self._records = 0
        self._old_records = deque([Counter[str]()], maxlen=QUIET_TICKS)  # by stream, in each of the last ticks
        self._ticks = 0
        self._retired_until: dict[str, int] = {}

    def compared(self, sums: bytes) -> None:
        """Note the bucket sums of a peer's set."""
        nodes = self._gossip.nodes
        if not self._chances or self._me not in nodes:
            return
        self._chances, self._site = self._chances - 1, nodes[self._me].site
        neighbors = (each for node, each in nodes.items() if each.site == self._site and node != self._me)
        has_source = any((each.all_heads or each.seeding) and not each.stopped for each in neighbors)
        differing = len(self._gossip.differing(sums))
        if differing >= LONG_HISTORY_BUCKETS and len(self._gossip.manifests) < BUSY_RECORDS and has_source:
            self._chances, self._ticks_left = 0, MOST_TICKS

    def leaves_out(self, peer: PeerState) -> bool:
        """Return whether the exchange with a peer has to wait. What that peer pushes is still taken."""
        return self._ticks_left > 0 and peer.site != self._site

    def learned(self, record: Learned, *, is_from_peer: bool) -> None:
        """Note a new record."""
        self._records += 1
        if not (is_from_peer and isinstance(record, Header | Manifest | Transition)):
            return
        latest, stream = self._gossip.head_header(record.stream), self._gossip.streams.get(record.stream)
        if not (latest and stream and (record.epoch, record.version + 1) < (latest.epoch, latest.version)):
            return
        until = self._retired_until.get(record.stream, self._ticks + RETIRED_TICKS)
        if record.epoch == stream.epoch or self._ticks < until:
            self._old_records[-1][record.stream] += 1
        if record.epoch < stream.epoch and self.is_receiving_history(record.stream):
            self._retired_until[record.stream] = until

    def is_receiving_history(self, stream: str) -> bool:
        """Return whether many records of earlier versions have just arrived, so that more are likely to follow."""
        return sum(each[stream] for each in self._old_records) >= BUSY_RECORDS

    def tick(self) -> None:
        """Call once a second."""
        self._old_records.append(Counter())
        self._ticks += 1
        if self._ticks_left:
            self._quiet = 0 if self._records >= BUSY_RECORDS else self._quiet + 1
            self._ticks_left = 0 if self._quiet >= QUIET_TICKS else self._ticks_left - 1
        self._records = 0
