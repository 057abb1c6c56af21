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
from .picker import Plans

AHEAD: Final = 2
"""Windows that are asked of a border in advance: what comes to it next then leaves at once, not after a word there and
back. Of an exit one: its link is full, and other sites wait for it, too."""


class Prefetcher:
    """The prefetch requests, at most one per chunk."""

    def __init__(self, stock: ChunkInventory, plans: Plans, emit: Callable[[Effect], None]) -> None:
        self._stock = stock
        self._plans = plans
        self._emit = emit
        self._awaited: dict[bytes, PeerState] = {}  # chunk name -> the peer it was asked of

    def __contains__(self, name: bytes) -> bool:
        return name in self._awaited

    def can_ask(self, link: PeerState, series: PatchState) -> bool:
        """Whether a border takes anything from the seed that it may be asked for in advance."""
        return bool(self._askable(link, series)) and self._has_room(link, series)

    def _has_room(self, link: PeerState, series: PatchState) -> bool:
        plans = self._plans.get(series.attempt)
        is_exit = plans is not None and plans[0].is_exit(link.node)
        return link.has_room_to_await(1 if is_exit else AHEAD)

    def _askable(self, link: PeerState, series: PatchState) -> int:
        plans = self._plans.get(series.attempt)
        bits = plans[0].to_come(link.node) if plans is not None else 0
        if bits:
            bits &= series.missing_data() & ~series.asked.data & ~series.awaited
        if bits:
            offered = link.offers.of(series.attempt)
            bits &= ~(offered.data if offered else 0)
        return bits

    def ask(self, link: PeerState, series: PatchState, now_s: float, is_full: Callable[[], bool]) -> None:
        """Ask a border for chunks that it will have, as many as its windows hold.

        `is_full()` tells whether as much is asked for as there is memory for.
        """
        bits = self._askable(link, series)
        while bits and self._has_room(link, series) and not is_full():
            low = bits & -bits
            bits ^= low
            ordinal = low.bit_length() - 1
            name, size = series.entry(ordinal)
            if name in self._awaited or name in link.by_name:
                continue
            self._awaited[name] = link
            series.awaited |= low
            number = link.expect(series.attempt, ordinal, name, size, now_s)
            self._emit(Send(link.number, Request(number, name)))

    def begin(self, series: PatchState, ordinals: int, heard: PeerState, now_s: float) -> None:
        """Count on what was asked for: a site that is not the seed's has it, so it is on its way.

        Unless that is another site than the one it was asked of, and brings it sooner, or another mate of the seed than
        the one that was to bring it in: it is asked there instead.
        """
        plans = self._plans.get(series.attempt)
        among_mates = plans is not None and plans[0].is_home
        for ordinal in iterate(ordinals & series.awaited & ~series.asked.data):
            name, size = series.entry(ordinal)
            series.awaited &= ~(1 << ordinal)
            link, number = self._take(name)
            if link is None or number is None:
                continue
            if (among_mates and link is not heard) or (
                link.site != heard.site and heard.wait_s(size) < link.wait_s(size)
            ):
                self._emit(Send(link.number, Cancel(number)))
            else:
                link.begin(number, now_s)
                series.asked.add(ordinal)

    def cancel(self, name: bytes) -> None:
        """Take back the request for a chunk that came from elsewhere."""
        link, number = self._take(name)
        if link is not None and number is not None:
            self._emit(Send(link.number, Cancel(number)))

    def closed(self, flight: PendingRequest) -> None:
        """Note that a request was answered, or has gone with its link."""
        self._awaited.pop(flight.name, None)
        series = self._stock.series.get(flight.attempt)
        if series is not None:
            series.awaited &= ~(1 << flight.ordinal)

    def _take(self, name: bytes) -> tuple[PeerState | None, int | None]:
        """The peer and the number of a request that still waits; it is followed no more."""
        link = self._awaited.pop(name, None)
        number = None if link is None else link.by_name.get(name)
        return link, number if link is not None and number in link.awaited else None
