"""Forget the records that have left the gossip window, unless a version cannot be made without them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final

from ..chain.shortest_path import NOTHING
from ..gossip.state import Gossip
from ..gossip.window import Order
from ..wire.manifest import Header, Route, Transition
from .patch_state import PatchState

_RECORDS_PER_TICK: Final = 128
"""While an older chain is needed, the next check waits one tick for this many patch records, which bounds its cost."""


def chain_start(patches: Iterable[Transition], latest: bytes) -> Order | None:
    """Return the newest version whose records, with all later ones, lead to `latest` from a snapshot or a base."""
    sources: dict[bytes, list[bytes]] = {}
    leading = {latest}
    for patch in sorted(patches, key=lambda each: each.order, reverse=True):
        sources.setdefault(patch.target, []).append(NOTHING if patch.kind is Route.BASE else patch.source)
        reached = [patch.target] if patch.target in leading else []
        while reached:
            leading.add(name := reached.pop())
            reached += sources.pop(name, ())
        if NOTHING in leading:
            return patch.order
    return None


class RecordExpiry:
    """Decides which expired records `node` needs. `patches` is the inventory's table."""

    def __init__(
        self, gossip: Gossip, patches: Mapping[bytes, PatchState], node: bytes, follows: Callable[[str], bool]
    ) -> None:
        self._gossip = gossip
        self._patches = patches
        self._node = node
        self._follows = follows
        self._starts: dict[str, Order] = {}
        self._pauses: dict[str, int] = {}  # in ticks
        self.committed: Callable[[str], tuple[Order, Order] | None] = lambda _: None
        """Returns the versions of a stream's newest slot and its high-water mark. Pending steps lie between them."""
        self.needs_before: Callable[[str, Order], bool] = lambda _stream, _start: False
        """Tests whether a stream still depends on patches before a version, although later records form a chain."""

    def wants(self, header: Header) -> bool:
        """Whether to take an expired header. Until a chain is known, as when the catalog loads, any may be needed."""
        return (header.epoch, header.version) >= self._starts.get(header.stream, (0, 0))

    def needed_by_peers(self, stream: str) -> list[bytes]:
        """Return the digests of the expired headers that a new host needs, newest first."""
        if not self._follows(stream):
            return []
        needed = [(each.epoch, each.version, name) for name, each in self._gossip.expired(stream) if self.wants(each)]
        return [name for _, _, name in sorted(needed, reverse=True)]

    def tick(self) -> None:
        """Drop the expired records that are not needed. Call it once a second, but not while the catalog loads."""
        gossip = self._gossip
        for stream in self._starts.keys() - gossip.streams.keys():
            del self._starts[stream]
        self._pauses = {stream: ticks - 1 for stream, ticks in self._pauses.items() if ticks}
        for stream in gossip.streams:
            if not (expired := gossip.expired(stream)):
                continue
            if not self._follows(stream):  # no more bodies arrive, and those that are here describe stored chunks
                gossip.forget(stream, [name for name, each in expired if not gossip.knows(each.digest)])
                continue
            if stream not in self._pauses and any(self.wants(each) for _, each in expired):
                self._find_start(stream)
            spans = [span for span in (self.committed(stream), *gossip.held_spans(stream)) if span]
            unwanted = ((name, (each.epoch, each.version)) for name, each in expired if not self.wants(each))
            gossip.forget(stream, [name for name, order in unwanted if not any(a <= order <= b for a, b in spans)])

    def _find_start(self, stream: str) -> None:
        known, latest = self._gossip.routes(stream), self._gossip.head_digest(stream)
        if latest is None or (start := chain_start(known, latest)) is None:
            return
        if any(part.node == self._node for each in known for part in each.parts):  # it may store only an older chain
            stored = (each for each in known if (state := self._patches.get(each.attempt)) and not state.missing_meta())
            start = chain_start(stored, latest) or start
        if start <= self._starts.get(stream, (0, 0)) or not self.needs_before(stream, start):
            self._starts[stream] = start
        else:
            self._pauses[stream] = len(known) // _RECORDS_PER_TICK
