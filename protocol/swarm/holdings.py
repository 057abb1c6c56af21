"""Collect this node's knowledge of the places that store a stream, for `find_recipe`.

Another node counts only while it runs. One that is offline may have been wiped, and its record would not say so.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cache

from ..chain.bootstrap_chain import bootstrap_chain
from ..chain.durability import MIRROR, Holding, Recipe, find_recipe
from ..gossip.records import Records
from ..ids import matches_stream
from ..wire.manifest import NodeRecord, Subject, Transition
from ..wire.reports import Order
from .core import Swarm


def encoded_by(gossip: Records, stream: str, node: bytes) -> list[Order]:
    """Return the versions of whose patches a node has encoded a part, which may be empty."""
    return [each.order for each in gossip.routes(stream) if any(part.node == node for part in each.parts)]


def _unreliable_through(record: NodeRecord | None, stream: str) -> Order:
    return dict(record.unreliable if record else ()).get(stream, (-1, -1))


@dataclass(frozen=True, slots=True)
class _Where:
    """The publish IDs that pass a test. Most searches look at few patches, so the set is never built."""

    test: Callable[[bytes], bool]

    def __contains__(self, attempt: object) -> bool:
        return isinstance(attempt, bytes) and self.test(attempt)


@dataclass(frozen=True)
class Holdings:
    """The copies and patches of a stream that some `places` store."""

    gossip: Records
    stream: str
    places: Mapping[bytes, Holding]

    @classmethod
    def advertised(cls, gossip: Records, stream: str, nodes: Iterable[bytes], *, strict: bool = True) -> Holdings:
        """Return the holdings that these nodes' records advertise.

        A trainer node keeps its parts of the bootstrap chain.

        A restored head has the same ID and no chunks. So a head's own data counts only if it has a version or, without
        `strict`, if it seeds.
        """

        @cache
        def seeded() -> dict[bytes, Transition]:
            chain = bootstrap_chain(gossip.routes(stream), gossip.head_digest(stream) or b"")
            return {patch.attempt: patch for patch in chain}

        def holding(node: bytes, record: NodeRecord) -> Holding:
            floor = _unreliable_through(record if strict else None, stream)
            versions = [h.manifest for h in record.all_heads if h.stream == stream and (h.epoch, h.version) > floor]
            has_data = bool(versions) or (not strict and stream in record.seeding)

            def has_part(attempt: bytes) -> bool:
                patch = seeded().get(attempt)
                if patch is None or patch.order <= floor:
                    return False
                return has_data or patch.parts[0].node != node or not patch.parts[0].count

            return Holding(versions, parts=_Where(has_part))

        places = {}
        for node in nodes:
            record = gossip.nodes.get(node)
            if record is not None and not (strict and record.stopped) and matches_stream(record.follow, stream):
                places[node] = holding(node, record)
        return cls(gossip, stream, places)

    @classmethod
    def of(cls, swarm: Swarm, stream: str, nodes: Iterable[bytes] | None = None) -> Holdings:
        """Return the holdings of this node, the mirror and the other `nodes`.

        By default, those are the connected ones. Any other may count as online for minutes after it has vanished, so
        with `nodes` the result is an estimate, on which no deletion may rely.
        """
        planner, states = swarm.downloader.planner, swarm.downloader.inventory.patches
        peers = (peer.node for peer in swarm.connected()) if nodes is None else nodes
        others = cls.advertised(swarm.gossip, stream, (swarm.node, *peers), strict=nodes is None)

        floor = _unreliable_through(swarm.gossip.nodes.get(swarm.node), stream)

        def has_own_part(attempt: bytes) -> bool:
            state = states.get(attempt)
            if state is None or state.transition is None or state.missing_meta():
                return False
            if state.version <= floor and state.transition.parts[0].node != swarm.node:
                return False
            if state.named != state.expected() and not state.is_evicted:  # its index is still being read
                return True
            own = (part for part in state.transition.parts if part.node == swarm.node)
            return not any(~state.have.data >> part.first & (1 << part.count) - 1 for part in own)

        here = Holding(
            others.places.get(swarm.node, Holding()).versions,
            _Where(lambda attempt: has_own_part(attempt) and states[attempt].complete()),
            _Where(has_own_part),
        )
        mirror = Holding(patches=planner.mirrored.get(stream, ()))
        return replace(others, places={MIRROR: mirror, **others.places, swarm.node: here})

    def without(self, places: Container[bytes]) -> Holdings:
        """Return the holdings that remain if these places are lost."""
        return replace(self, places={place: held for place, held in self.places.items() if place not in places})

    def without_trainers(self) -> Holdings:
        """Return the holdings that remain when a sharded stream's trainer nodes leave, as all do at a job's end."""
        return self.without({part.node for patch in self.gossip.routes(self.stream) for part in patch.parts[1:]})

    def only(self, *places: bytes) -> Holdings:
        """Return the holdings of only these places."""
        return self.without(self.places.keys() - places)

    def recipe(self, manifest: bytes) -> Recipe | None:
        """Return how one version can be made."""
        return find_recipe([manifest], self.gossip.routes(self.stream), self.places)

    def newest(self) -> Recipe | None:
        """Return how the newest possible version can be made."""
        return find_recipe(self._newest_first(), self.gossip.routes(self.stream), self.places)

    def newest_order(self) -> Order | None:
        """Return the newest version that can be made."""
        return self.order_of(self.newest())

    def newest_after_one_loss(self) -> Order | None:
        """Return the newest version that can be made after the worst loss of a single node."""
        if (recipe := self.newest()) is None:
            return None
        left = (self.without({node}).newest_order() for node in recipe.places - {MIRROR})
        return min(left, key=lambda order: order or (-1, -1), default=self.order_of(recipe))

    def needs_copies(self, place: bytes, manifests: Collection[bytes]) -> bool:
        """Return whether these copies at `place` let a newer version be made.

        A seeding node does not advertise its copies.
        """
        more = replace(self, places={**self.places, place: replace(self.places[place], versions=manifests)})
        return more.newest_order() != self.newest_order()

    def order_of(self, recipe: Recipe | None) -> Order | None:
        """Return the version that a recipe makes."""
        header = self.gossip.announced(recipe.target) if recipe else None
        return (header.epoch, header.version) if header else None

    def _newest_first(self) -> Iterator[bytes]:
        """Yield the manifests that the publisher has announced, newest first. Node records are not trusted for this."""
        if latest := self.gossip.head_header(self.stream):
            yield latest.digest  # it usually ends the search
        headers = (each for each in self.gossip.headers(self.stream) if each.subject is Subject.MANIFEST)
        yield from (each.digest for each in sorted(headers, key=lambda each: (each.epoch, each.version), reverse=True))
