"""Request chunks that a peer is about to receive, so that it forwards them without a round trip.

A relay prefetches from its counterpart at another site, and the relays of a large origin site from each other. The
request counts as in flight once some site has the chunk, and is cancelled if the chunk arrives from elsewhere.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from ..bitmap import iterate
from ..swarm.effects import Effect, Send
from ..swarm.inventory import ChunkInventory
from ..swarm.patch_state import PatchState
from ..swarm.peer import PeerState, PendingRequest
from ..wire.messages import Cancel, Request
from .plans import DownloadPlans

AHEAD: Final = 2
"""Request windows to prefetch from a relay, so that it forwards each chunk without waiting a round trip for a request.
An exit gets only one, because its link is full and other sites need it too."""


class Prefetcher:
    """The prefetch requests, at most one per chunk."""

    def __init__(self, inventory: ChunkInventory, plans: DownloadPlans, emit: Callable[[Effect], None]) -> None:
        self._inventory = inventory
        self._plans = plans
        self._emit = emit
        self._peer_of: dict[bytes, PeerState] = {}  # chunk name -> the peer it is prefetched from

    def __contains__(self, name: bytes) -> bool:
        return name in self._peer_of

    def can_prefetch(self, peer: PeerState, patch: PatchState) -> bool:
        """Whether a peer is about to get chunks that may be prefetched, and has room for the requests."""
        return bool(self._candidates(peer, patch)) and self._has_room(peer, patch)

    def _has_room(self, peer: PeerState, patch: PatchState) -> bool:
        plans = self._plans.get(patch.attempt)
        is_exit = plans is not None and plans[0].origin.is_exit(peer.node)
        return peer.has_prefetch_room(1 if is_exit else AHEAD)

    def _candidates(self, peer: PeerState, patch: PatchState) -> int:
        plans = self._plans.get(patch.attempt)
        bits = plans[0].prefetchable(peer.node) if plans is not None else 0
        if bits:
            bits &= patch.missing_data() & ~patch.asked.data & ~patch.awaited
        if bits:
            offered = peer.offers.of(patch.attempt)
            bits &= ~(offered.data if offered else 0)
        return bits

    def prefetch(self, peer: PeerState, patch: PatchState, now_s: float, is_full: Callable[[], bool]) -> None:
        """Request chunks that a peer is about to get, up to its prefetch window.

        `is_full()` tests whether the node's limit on requested bytes is reached.
        """
        bits = self._candidates(peer, patch)
        while bits and self._has_room(peer, patch) and not is_full():
            low = bits & -bits
            bits ^= low
            ordinal = low.bit_length() - 1
            name, size = patch.entry(ordinal)
            if name in self._peer_of or name in peer.by_name:
                continue
            self._peer_of[name] = peer
            patch.awaited |= low
            number = peer.add_prefetch(patch.attempt, ordinal, name, size, now_s)
            self._emit(Send(peer.number, Request(number, name)))

    def promote(self, patch: PatchState, ordinals: int, announcer: PeerState, now_s: float) -> None:
        """Count prefetches as in flight, now that `announcer` has their chunks and they are spreading.

        A prefetch is cancelled instead if `announcer` is the better source: it is at another site and faster, or it is
        a different neighbor at the origin's site.
        """
        plans = self._plans.get(patch.attempt)
        among_neighbors = plans is not None and plans[0].origin.is_local
        for ordinal in iterate(ordinals & patch.awaited & ~patch.asked.data):
            name, size = patch.entry(ordinal)
            patch.awaited &= ~(1 << ordinal)
            peer, number = self._take(name)
            if peer is None or number is None:
                continue
            if (among_neighbors and peer is not announcer) or (
                peer.site != announcer.site and announcer.wait_s(size) < peer.wait_s(size)
            ):
                self._emit(Send(peer.number, Cancel(number)))
            else:
                peer.promote_prefetch(number, now_s)
                patch.asked.add(ordinal)

    def cancel(self, name: bytes) -> None:
        """Cancel the prefetch of a chunk that arrived from elsewhere."""
        peer, number = self._take(name)
        if peer is not None and number is not None:
            self._emit(Send(peer.number, Cancel(number)))

    def request_closed(self, pending: PendingRequest) -> None:
        """Record that a prefetch was answered or its connection was lost."""
        self._peer_of.pop(pending.name, None)
        patch = self._inventory.patches.get(pending.attempt)
        if patch is not None:
            patch.awaited &= ~(1 << pending.ordinal)

    def _take(self, name: bytes) -> tuple[PeerState | None, int | None]:
        """Stop tracking a prefetch. Returns its peer, and its request number if it is still waiting."""
        peer = self._peer_of.pop(name, None)
        number = None if peer is None else peer.by_name.get(name)
        return peer, number if peer is not None and number in peer.prefetches else None
