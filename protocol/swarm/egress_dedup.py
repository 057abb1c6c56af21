"""Send each chunk out of the origin's site only once.

The origin and its relays notify each other of cross-site uploads and redirect later requesters to the first receiver.
An upload to a site outside the chunk assignment redirects only other such sites. A requester is never sent to a node
that it cannot reach.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from ..wire.messages import Crossing, Reach
from .effects import Effect, Send
from .inventory import ChunkInventory
from .patch_state import PatchState
from .peer import PeerState

CROSSING_S: Final = 1.5
"""After a chunk is sent to another site, further remote requests are redirected to its recipient for this long."""

SLOW_STARTS: Final = 1.5
"""The redirect lasts at least this multiple of the time that TCP slow start needs for the chunk."""

LEAVING_S: Final = 6.0
"""The longest redirect. It also applies while the first copy is still queued."""

FASTER: Final = 3.0
"""A requester that takes chunks this many times as often as the first recipient gets its own copy."""

AGAIN_SHARE: Final = 0.05
"""The largest share of cross-site uploads that may be such duplicates."""

PAUSE_S: Final = 5.0
"""A gap this long between a node's requests is idle time and does not count towards its pace."""

PACE_MEMORY_S: Final = 600.0
"""How long the pace of an idle node is remembered."""


@dataclass(frozen=True, slots=True)
class _Copy:
    """A chunk on its way to another site: its recipient, when it was sent, and when it should have arrived."""

    node: bytes
    since_s: float
    until_s: float
    is_newcomer: bool
    reach: Reach


@dataclass(slots=True)
class _Pace:
    """The mean interval between a remote node's downloads from here.

    Single gaps say little, as requests come in bursts.
    """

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

    `site()` returns the local site; `is_queued(node, name)` tests whether an upload is still queued.
    """

    def __init__(
        self,
        inventory: ChunkInventory,
        peers: Mapping[int, PeerState],
        emit: Callable[[Effect], None],
        site: Callable[[], str],
        is_queued: Callable[[bytes, bytes], bool],
    ) -> None:
        self._inventory = inventory
        self._peers = peers
        self._emit = emit
        self._site = site
        self._is_queued = is_queued
        self._copies: dict[bytes, _Copy] = {}  # by chunk name
        self._paces: defaultdict[bytes, _Pace] = defaultdict(_Pace)  # by node
        self._count = 0  # recent cross-site uploads
        self._duplicate_count = 0  # those of them whose chunk was already on its way to another node

    def earlier_recipient(self, peer: PeerState, name: bytes, now_s: float) -> bytes | None:
        """Return the remote node that a chunk is already on its way to, to which `peer` should be redirected.

        Returns None if the chunk may be sent to `peer`.
        """
        copy = self._copies.get(name)
        if copy is None or copy.node == peer.node or peer.site == self._site() or not self._is_crossing(name, now_s):
            return None  # a repeated request does not extend the redirect, so it cannot block others
        reach = max(peer.reach, copy.reach)
        if reach is Reach.NOBODY or (reach is Reach.SITE and not self._inventory.is_at(copy.node, peer.site)):
            return None
        if copy.is_newcomer and not any(self._is_newcomer(patch, peer) for patch, _ in self._inventory.places(name)):
            return None
        faster = self._paces[peer.node].is_faster(self._paces[copy.node])
        return None if faster and self._duplicate_count < AGAIN_SHARE * self._count else copy.node

    def note_upload(self, peer: PeerState, name: bytes, now_s: float) -> None:
        """Record an upload. If it leaves the origin's site, notify the other egress nodes there."""
        if peer.site == self._site() or peer.reach is Reach.NOBODY:
            return
        for patch, ordinal in self._inventory.places(name):
            if exits := self._inventory.egress_nodes(patch, self._site()):
                crossing_s = max(CROSSING_S, SLOW_STARTS * peer.path.slow_start_s(patch.entry(ordinal)[1]))
                is_newcomer = self._is_newcomer(patch, peer)
                self._note(
                    peer.node, name, now_s, min(crossing_s, LEAVING_S), is_newcomer=is_newcomer, reach=peer.reach
                )
                for neighbor in self._peers.values() if not is_newcomer else ():
                    if neighbor.node in exits and neighbor.record is not None:
                        self._emit(Send(neighbor.number, Crossing(patch.attempt, ordinal, peer.node)))
                return

    def crossing_received(self, neighbor: PeerState, crossing: Crossing, now_s: float) -> None:
        """Record that a neighbor is sending a chunk to another site.

        Only the first notice per chunk starts a redirect, so a lying neighbor can delay the chunk only briefly.
        """
        patch = self._inventory.patches.get(crossing.attempt)
        if patch is None or crossing.ordinal not in patch.chunks or neighbor.score.is_penalized:
            return
        if neighbor.node not in self._inventory.egress_nodes(patch, self._site()):
            return
        name = patch.entry(crossing.ordinal)[0]
        if not patch.crossed >> crossing.ordinal & 1:
            patch.crossed |= 1 << crossing.ordinal
            self._note(crossing.node, name, now_s, LEAVING_S)
        elif name in self._copies and self._copies[name].node != crossing.node:
            self._duplicate_count += 1
            self._copies[name] = replace(self._copies[name], node=crossing.node)

    def tick(self, now_s: float) -> None:
        """Forget expired redirects and paces. Call once a second."""
        for name in [name for name in self._copies if not self._is_crossing(name, now_s)]:
            del self._copies[name]
        if not self._copies:
            self._count = self._duplicate_count = 0
            for node in [node for node, pace in self._paces.items() if now_s - pace.last_s >= PACE_MEMORY_S]:
                del self._paces[node]

    def _is_newcomer(self, patch: PatchState, peer: PeerState) -> bool:
        return not self._inventory.is_assigned_to(patch, peer.site)

    def _note(
        self,
        node: bytes,
        name: bytes,
        now_s: float,
        crossing_s: float,
        *,
        is_newcomer: bool = False,
        reach: Reach = Reach.FLEET,
    ) -> None:
        before = self._copies.get(name)
        if before is not None and (before.node == node or (is_newcomer and not before.is_newcomer)):
            return
        self._duplicate_count += before is not None and not before.is_newcomer and self._is_crossing(name, now_s)
        self._count += 1
        self._paces[node].took(now_s)
        self._copies[name] = _Copy(node, now_s, now_s + crossing_s, is_newcomer, reach)

    def _is_crossing(self, name: bytes, now_s: float) -> bool:
        """Whether a chunk was just sent to another site, or is still queued for a slow host there."""
        copy = self._copies[name]
        return now_s < (copy.since_s + LEAVING_S if self._is_queued(copy.node, name) else copy.until_s)
