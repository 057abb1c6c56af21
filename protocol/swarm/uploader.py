"""Answer each chunk request exactly once, with the chunk or a reject.

A request for a chunk that is still being downloaded waits, and is served as soon as the chunk is verified.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from ..bitmap import bits_of
from ..wire.manifest import Route, Transition
from ..wire.messages import META_ORDINAL, Reason, Reject, Request
from .effects import Effect, Send, Serve, Withdraw
from .egress_dedup import EgressDedup
from .have_fanout import HaveFanout
from .inventory import ChunkInventory
from .patch_state import PatchState
from .peer import PeerState

MAX_COPIES: Final = 3
"""Peers that one chunk is sent to at a time; others are told who they are, and ask those, or ask again."""

MANY_COPIES: Final = 48
"""And so many in a large site: see `HaveFanout.serves_many`."""

MAX_WAITING: Final = 256
"""Requests of one peer that may wait for their chunks."""

WAITING_S: Final = 10.0
"""How long a request waits for its chunk."""


@dataclass(frozen=True, slots=True)
class _Waiting:
    link: int
    request: Request
    since_s: float


class Uploader:
    """Answers requests. `has(name)` tests the chunk store; `brings` tests whether a chunk is expected soon."""

    def __init__(
        self,
        stock: ChunkInventory,
        links: Mapping[int, PeerState],
        emit: Callable[[Effect], None],
        has: Callable[[bytes], bool],
        brings: Callable[[bytes, float], bool],
        site: Callable[[], str],
        telling: HaveFanout,
    ) -> None:
        self._stock = stock
        self._telling = telling
        self._links = links
        self._emit = emit
        self._has = has
        self._brings = brings
        self._site = site
        self.crossings = EgressDedup(stock, links, emit, site, self._leaves)
        self._copies: dict[bytes, list[bytes]] = {}  # chunk name -> nodes it is being sent to
        self._waiting: dict[bytes, list[_Waiting]] = {}  # chunk name -> requests that wait for it, or for their turn
        self._stopping = False
        self.bootstraps: dict[bytes, dict[str, Transition]] = {}
        """By peer and stream: the snapshot or cumulative patch that it last downloaded from here."""

    @property
    def idle(self) -> bool:
        """Whether nothing is being sent, and nobody waits for a chunk."""
        return not self._copies and not self._waiting

    def asked(self, link: PeerState, request: Request, now_s: float) -> None:
        """Answer a request of a peer."""
        name = request.name
        copies = self._copies.get(name, [])
        if self._stopping:
            self._reject(link, request, Reason.STOPPING)
        elif self._waits(link, name):
            self._reject(link, request, Reason.BUSY)  # one answer is on its way already
        elif not self._has(name):
            if not self._brings(name, now_s) or not self._wait(link, request, now_s):
                self._reject(link, request, Reason.MISSING)
        elif (other := self.crossings.taker(link, name, now_s)) is not None:
            self._reject(link, request, Reason.BUSY, (other,))
        elif len(copies) < self._most_copies(name) and link.node not in copies:
            self._send(link, request, now_s)
        elif link.site == self._site() or link.node in copies or not self._wait(link, request, now_s):
            self._reject(link, request, Reason.BUSY, tuple(copies))  # a mate asks one of those

    def cancelled(self, link: PeerState, number: int) -> None:
        """Let a request go that still waits for its chunk, or whose chunk has not begun to leave."""
        for name, waiting in self._waiting.items():
            for each in waiting:
                if each.link == link.number and each.request.request == number:
                    waiting.remove(each)
                    if not waiting:
                        del self._waiting[name]
                    self._emit(Send(link.number, Reject(number, Reason.BUSY)))
                    return
        self._emit(Withdraw(link.number, number))

    def stored(self, name: bytes, now_s: float) -> None:
        """A chunk is here: those who wait for it get it, as many at a time as may."""
        if name in self._waiting:
            self._send_waiting(name, now_s)

    def waited_for(self, series: PatchState) -> int:
        """Data ordinals of a series that peers wait for."""
        places = (place for name in self._waiting for place in self._stock.lacking(name))
        return bits_of(ordinal for of, ordinal in places if of is series and ordinal < META_ORDINAL)

    def _most_copies(self, name: bytes) -> int:
        """Peers that a chunk may be sent to at a time."""
        site = self._site()
        serves_many = any(self._telling.serves_many(series, site) for series, _ in self._stock.places(name))
        return MANY_COPIES if serves_many else MAX_COPIES

    def _send_waiting(self, name: bytes, now_s: float) -> None:
        waiting, most = self._waiting.pop(name), self._most_copies(name)
        while waiting and len(self._copies.get(name, ())) < most:
            first = waiting.pop(0)
            link = self._links[first.link]
            other = self.crossings.taker(link, name, now_s)
            if other is None:
                self._send(link, first.request, now_s)
            else:
                self._reject(link, first.request, Reason.BUSY, (other,))
        if waiting:
            self._waiting[name] = waiting

    def refused(self, name: bytes, holders: tuple[bytes, ...] = ()) -> None:
        """A chunk will not come here from the seed: those who wait for it are told to ask `holders`."""
        for each in self._waiting.pop(name, ()):
            self._emit(Send(each.link, Reject(each.request.request, Reason.BUSY, holders)))

    def stop(self) -> None:
        """Turn away who waits, and whoever asks from now on: this node leaves, and they ask elsewhere."""
        self._stopping = True
        for each in [each for waiting in self._waiting.values() for each in waiting]:
            self._emit(Send(each.link, Reject(each.request.request, Reason.STOPPING)))
        self._waiting.clear()

    def served(self, node: bytes, name: bytes, now_s: float) -> None:
        """Note that a chunk of a `Serve` has left for a node, or will not."""
        copies = self._copies.get(name, [])
        if node in copies:
            copies.remove(node)
        if not copies:
            self._copies.pop(name, None)
        if name in self._waiting and self._has(name):
            self._send_waiting(name, now_s)

    def lost(self, link: PeerState, now_s: float) -> None:
        """Forget what a link that is gone had asked for."""
        self.bootstraps.pop(link.node, None)
        for name in list(self._waiting):
            left = [each for each in self._waiting[name] if each.link != link.number]
            if left:
                self._waiting[name] = left
            else:
                del self._waiting[name]
        for name in list(self._copies):
            while link.node in self._copies.get(name, ()):
                self.served(link.node, name, now_s)

    def tick(self, now_s: float) -> None:
        """Once a second: whoever has waited for long is told to ask elsewhere."""
        self.crossings.tick(now_s)
        for name in [name for name, waiting in self._waiting.items() if now_s - waiting[0].since_s >= WAITING_S]:
            self.refused(name)

    def _send(self, link: PeerState, request: Request, now_s: float) -> None:
        for series, ordinal in self._stock.places(request.name)[:1]:
            if ordinal < META_ORDINAL and series.transition is not None and series.transition.kind is not Route.STEP:
                self.bootstraps.setdefault(link.node, {})[series.stream] = series.transition
        self.crossings.sent(link, request.name, now_s)
        self._copies.setdefault(request.name, []).append(link.node)
        self._emit(Serve(link.number, request.request, request.name, request.secure))

    def _wait(self, link: PeerState, request: Request, now_s: float) -> bool:
        """Have a request wait for its chunk, or for its turn. Returns False when too many of the peer do."""
        if self._waiting_for(link) >= MAX_WAITING:
            return False
        self._waiting.setdefault(request.name, []).append(_Waiting(link.number, request, now_s))
        return True

    def _reject(self, link: PeerState, request: Request, reason: Reason, holders: tuple[bytes, ...] = ()) -> None:
        self._emit(Send(link.number, Reject(request.request, reason, holders)))

    def _leaves(self, node: bytes, name: bytes) -> bool:
        return node in self._copies.get(name, ())

    def _waits(self, link: PeerState, name: bytes) -> bool:
        return any(each.link == link.number for each in self._waiting.get(name, ()))

    def _waiting_for(self, link: PeerState) -> int:
        return sum(each.link == link.number for waiting in self._waiting.values() for each in waiting)
