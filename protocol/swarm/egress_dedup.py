"""Send each chunk out of the origin's site only once.

The origin and its relays notify each other of cross-site uploads and redirect later requesters to the first receiver.
An upload to a site outside the chunk assignment redirects only other such sites.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from ..wire.messages import Crossing
from .effects import Effect, Send
from .inventory import ChunkInventory
from .patch_state import PatchState
from .peer import PeerState

CROSSING_S: Final = 1.5
"""For so long a chunk is sent across to nobody else: who has it passes it on."""

SLOW_STARTS: Final = 1.5
"""And for so many times as long as slow start takes for a chunk of its size."""

LEAVING_S: Final = 6.0
"""But for so long at most, and as long while that copy has not left yet."""

FASTER: Final = 3.0
"""Unless the one who asks takes chunks so many times as often: it has it long before the other one does."""

AGAIN_SHARE: Final = 0.05
"""At most this part of what crosses is sent twice for that."""

PAUSE_S: Final = 5.0
"""Who asks for nothing for so long had nothing to ask for: that says nothing of its pace."""

PACE_MEMORY_S: Final = 600.0
"""How long the pace of a node is remembered that asks for nothing."""


@dataclass(frozen=True, slots=True)
class _Copy:
    """One on its way to another site: to whom, since when, and from when on it should be there."""

    node: bytes
    since_s: float
    until_s: float
    is_newcomer: bool


@dataclass(slots=True)
class _Pace:
    """How often a node at another site takes a chunk from here, on the whole: several are often asked for at once."""

    last_s: float = -math.inf
    taking_s: float = 0.0
    gaps: int = 0

    def took(self, now_s: float) -> None:
        gap_s, self.last_s = now_s - self.last_s, now_s
        if gap_s < PAUSE_S:
            self.taking_s += gap_s
            self.gaps += 1

    def is_faster(self, other: _Pace) -> bool:
        return min(self.gaps, other.gaps) > 0 and FASTER * self.taking_s / self.gaps < other.taking_s / other.gaps


class EgressDedup:
    """Tracks cross-site uploads at the origin's site.

    `site()` returns the local site; `leaves(node, name)` tests whether an upload is still queued.
    """

    def __init__(
        self,
        stock: ChunkInventory,
        links: Mapping[int, PeerState],
        emit: Callable[[Effect], None],
        site: Callable[[], str],
        leaves: Callable[[bytes, bytes], bool],
    ) -> None:
        self._stock = stock
        self._links = links
        self._emit = emit
        self._site = site
        self._leaves = leaves
        self._copies: dict[bytes, _Copy] = {}  # by chunk name
        self._paces: defaultdict[bytes, _Pace] = defaultdict(_Pace)  # by node
        self._count = 0  # chunks that crossed of late
        self._again_count = 0  # and those of them that were still on their way to somebody else

    def taker(self, link: PeerState, name: bytes, now_s: float) -> bytes | None:
        """The node at another site that a chunk is on its way to, for which `link` asks, too: it spreads from there.

        None when it may be sent to `link`.
        """
        copy = self._copies.get(name)
        if copy is None or copy.node == link.node or link.site == self._site() or not self._is_crossing(name, now_s):
            return None  # who asks again and again does not keep the chunk from the others
        if copy.is_newcomer and not any(self._is_newcomer(series, link) for series, _ in self._stock.places(name)):
            return None
        faster = self._paces[link.node].is_faster(self._paces[copy.node])
        return None if faster and self._again_count < AGAIN_SHARE * self._count else copy.node

    def sent(self, link: PeerState, name: bytes, now_s: float) -> None:
        """Note that a chunk is being sent to a peer, and tell the mates if it leaves the seed's site by that."""
        if link.site == self._site():
            return
        for series, ordinal in self._stock.places(name):
            if exits := self._stock.exits(series, self._site()):
                crossing_s = max(CROSSING_S, SLOW_STARTS * link.path.slow_start_s(series.entry(ordinal)[1]))
                is_newcomer = self._is_newcomer(series, link)
                self._note(link.node, name, now_s, min(crossing_s, LEAVING_S), is_newcomer=is_newcomer)
                for mate in self._links.values() if not is_newcomer else ():
                    if mate.node in exits and mate.record is not None:
                        self._emit(Send(mate.number, Crossing(series.attempt, ordinal, link.node)))
                return

    def heard(self, mate: PeerState, crossing: Crossing, now_s: float) -> None:
        """Take that a mate sends a chunk across. It is heeded once for each chunk: one that lies delays it a little."""
        series = self._stock.series.get(crossing.attempt)
        if series is None or crossing.ordinal not in series.chunks or mate.conduct.is_benched:
            return
        if mate.node not in self._stock.exits(series, self._site()):
            return
        name = series.entry(crossing.ordinal)[0]
        if not series.crossed >> crossing.ordinal & 1:
            series.crossed |= 1 << crossing.ordinal
            self._note(crossing.node, name, now_s, LEAVING_S)
        elif name in self._copies and self._copies[name].node != crossing.node:
            self._again_count += 1
            self._copies[name] = replace(self._copies[name], node=crossing.node)

    def tick(self, now_s: float) -> None:
        """Once a second: forget what is over."""
        for name in [name for name in self._copies if not self._is_crossing(name, now_s)]:
            del self._copies[name]
        if not self._copies:
            self._count = self._again_count = 0
            for node in [node for node, pace in self._paces.items() if now_s - pace.last_s >= PACE_MEMORY_S]:
                del self._paces[node]

    def _is_newcomer(self, series: PatchState, link: PeerState) -> bool:
        return not self._stock.takes_part(series, link.site)

    def _note(self, node: bytes, name: bytes, now_s: float, crossing_s: float, *, is_newcomer: bool = False) -> None:
        before = self._copies.get(name)
        if before is not None and (before.node == node or (is_newcomer and not before.is_newcomer)):
            return
        self._again_count += before is not None and not before.is_newcomer and self._is_crossing(name, now_s)
        self._count += 1
        self._paces[node].took(now_s)
        self._copies[name] = _Copy(node, now_s, now_s + crossing_s, is_newcomer)

    def _is_crossing(self, name: bytes, now_s: float) -> bool:
        """Whether the chunk was sent across just now, or is still leaving, to a host on a slow link."""
        copy = self._copies[name]
        return now_s < (copy.since_s + LEAVING_S if self._leaves(copy.node, name) else copy.until_s)
