"""Choose the chunks to download from a mirror: those that no connected peer offers."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from ..bitmap import EVERYTHING, iterate
from ..chain.planner import ChainPlanner
from ..rng import Rng
from ..wire.messages import META_ORDINAL
from .patch_state import PatchState
from .peer import PeerState, offered_by

PATIENCE_S: Final = 3.0
"""While peers are connected, a chunk is taken from the mirror only after none has offered it for this long."""

RETRY_S: Final = 15.0
"""Delay before a failed chunk is requested from the mirror again."""

MAX_SILENCES: Final = 3
"""Failed downloads of one chunk before another chain is planned. A corrupt or missing chunk causes that at once."""

DOUBT_S: Final = 120.0
"""How long the planner assumes that the mirror lacks a patch after one of its chunks could not be downloaded.

This starts when the chunk is missing or corrupt, or has failed MAX_SILENCES times. In the last case, it ends early if
any chunk arrives from the mirror.
"""


@dataclass(frozen=True, slots=True)
class Order:
    """A chunk to download from the mirror."""

    stream: str
    attempt: bytes
    ordinal: int
    name: bytes
    size: int


class MirrorFallback:
    """Tracks mirror downloads. Call `close` once for each result of `orders`."""

    def __init__(
        self, planner: ChainPlanner, patch: Mapping[bytes, PatchState], peers: Mapping[int, PeerState], rng: Rng
    ) -> None:
        self._planner = planner
        self._patch = patch
        self._peers = peers
        self._rng = rng
        self._held: dict[str, frozenset[bytes]] = {}  # stream -> the publish IDs in the mirror's index
        self._unoffered_since_s: dict[bytes, float] = {}  # publish ID -> since when no peer offers some chunk
        self._failed_until_s: dict[bytes, float] = {}  # chunk name -> its earliest retry
        self._failures: Counter[bytes] = Counter()  # chunk name -> consecutive failed downloads
        self._lacking: dict[bytes, float] = {}  # publish ID -> end of its exclusion for a missing chunk
        self._silent: dict[bytes, float] = {}  # the same for a mirror that does not answer
        self._open = 0  # orders that are not closed
        self.share: Callable[[PatchState, float], int] = lambda _patch, _now_s: EVERYTHING
        """Returns the data chunks that this node may order now. Other hosts order the rest, and pass it on."""
        self.unread: Callable[[], str] = lambda: ""
        """On a head, why its mirror may hold versions that the head does not know.

        Empty once the head has read the mirror.
        """

    def holds(self, stream: str, attempts: frozenset[bytes]) -> None:
        """Set the patches of a stream that the mirror holds completely."""
        self._held[stream] = attempts
        self._plan()

    def lacks(self, stream: str, now_s: float) -> bool:
        """Whether a stream needs chunks that no peer has offered for a while, which the mirror may have."""
        return any(patch.stream == stream for patch, _, _ in self._unoffered(now_s))

    def is_fetching(self) -> bool:
        """Whether any order is open."""
        return self._open > 0

    def orders(self, limit_bytes: int, now_s: float, selects: Callable[[str], bool] = lambda _: True) -> list[Order]:
        """Return the chunks to download now: at most `limit_bytes`, unless a single chunk is larger.

        The order starts at a random chunk, so that neighbors download different ones. `selects` picks the streams.
        """
        for kept in (self._failed_until_s, self._lacking, self._silent):
            for key in [key for key, until_s in kept.items() if until_s <= now_s]:
                del kept[key]
        self._plan()
        orders: list[Order] = []
        room = limit_bytes
        for patch, meta, data in self._unoffered(now_s):
            if patch.attempt not in self._held.get(patch.stream, ()) or not selects(patch.stream):
                continue
            own = self._shuffled(data and data & self.share(patch, now_s))
            for ordinal in itertools.chain((each + META_ORDINAL for each in iterate(meta)), own):
                name, size = patch.entry(ordinal)
                if name in self._failed_until_s or ordinal in patch.asked:
                    continue
                if orders and size > room:
                    return orders
                room -= size
                patch.asked.add(ordinal)
                self._open += 1
                orders.append(Order(patch.stream, patch.attempt, ordinal, name, size))
                if room <= 0:
                    return orders
        return orders

    def close(self, order: Order, now_s: float, *, arrived: bool, lacks: bool = False) -> None:
        """Record the result of an order: it `arrived`, the mirror `lacks` it, or the download failed.

        A mirror that does not deliver what its index lists must not keep a node from using a costlier chain.
        """
        self._open -= 1
        patch = self._patch.get(order.attempt)
        if patch is not None:
            patch.asked.remove(order.ordinal)
        if arrived:
            self._failures.clear()
            self._silent.clear()  # the mirror works again
        else:
            self._failed_until_s[order.name] = now_s + RETRY_S
            self._failures[order.name] += 1
            if lacks:
                self._lacking[order.attempt] = now_s + DOUBT_S
            elif self._failures[order.name] >= MAX_SILENCES:
                self._silent[order.attempt] = now_s + DOUBT_S
        self._plan()

    def _plan(self) -> None:
        """Tell the planner which patches the mirror can be relied on for."""
        for stream, attempts in self._held.items():
            sure = attempts - self._lacking.keys() - self._silent.keys()
            if sure != self._planner.mirrored.get(stream):
                self._planner.mirrored[stream] = sure
                self._planner.plan(stream)

    def _unoffered(self, now_s: float) -> Iterator[tuple[PatchState, int, int]]:
        """Yield (patch, metadata bitmap, data bitmap) for the wanted chunks that no peer offers."""
        connected = any(peer.record is not None for peer in self._peers.values())
        wanted = {patch.attempt: (patch, False) for patch in self._planner.wanted_metadata()}
        wanted |= {patch.attempt: (patch, True) for patch in self._planner.wanted()}
        for attempt in [attempt for attempt in self._unoffered_since_s if attempt not in wanted]:
            del self._unoffered_since_s[attempt]
        for patch, with_data in wanted.values():
            offered = offered_by(self._peers.values(), patch.attempt)
            meta = patch.missing_meta() & ~patch.asked.meta & ~offered.meta
            data = patch.missing_data() & ~patch.asked.data & ~offered.data if with_data else 0
            if not meta and not data:
                if not patch.asked:
                    self._unoffered_since_s.pop(patch.attempt, None)
                continue
            since_s = self._unoffered_since_s.setdefault(patch.attempt, now_s)
            if not connected or now_s - since_s >= PATIENCE_S:
                yield patch, meta, data

    def _shuffled(self, bits: int) -> Iterator[int]:
        if bits:
            start = self._rng.randrange(bits.bit_length())
            yield from iterate(bits >> start << start)
            yield from iterate(bits & ((1 << start) - 1))
