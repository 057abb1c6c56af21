"""Choose the same-site peers that get a HAVE immediately.

In a small site, all do. In a large one they would all request from the same few peers, so each chunk follows a binomial
tree: a node notifies its children at once, and the others later in case a parent has failed. The roots rotate among the
members that everyone is connected to, and every edge is a connection of the topology.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass
from functools import cache

from ..bitmap import EVERYTHING, iterate, lowest
from ..gossip.state import Gossip
from ..gossip.topology import SMALL_SITE, by_site, hubs_of, ring_of
from ..ids import matches_stream
from ..scheduler.plans import HORIZON, DownloadPlans
from ..scheduler.relay_assignment import LARGE_SITE_RELAYS
from .patch_state import PatchState


@dataclass(frozen=True, slots=True)
class _Tree:
    """The followers of one stream at this site."""

    ring: list[bytes]  # in ring order; empty if no tree is used
    positions: dict[bytes, int]  # each one's index in the ring
    roots: list[bytes]


class HaveFanout:
    """Computes the recipients of `node`'s immediate HAVEs."""

    def __init__(self, gossip: Gossip, plans: DownloadPlans, node: bytes) -> None:
        self._gossip = gossip
        self._plans = plans
        self._node = node
        self._site = ""
        self._moves = -1
        self._trees: dict[str, _Tree] = {}  # by stream

    def imported(self, patch: PatchState) -> int:
        """Return the bitmap of data chunks that this node encodes or imports. Others wait for its HAVEs of these."""
        plans = self._plans.get(patch.attempt)
        return plans[0].mine | plans[0].fetched if plans is not None else EVERYTHING

    def uses_tree(self, patch: PatchState, site: str) -> bool:
        """Whether HAVEs for a patch follow the tree at `site` instead of going to all neighbors at once.

        There is no tree at the origin's site, where every member imports chunks, or at a site with undialable members,
        where edges would be missing.
        """
        plans = self._plans.get(patch.attempt)
        if plans is None or plans[0].active is None or plans[0].origin.is_local:
            return False
        if (self._moves, self._site) != (self._gossip.moves, site):
            self._moves, self._site = self._gossip.moves, site
            self._trees.clear()
        if patch.stream not in self._trees:
            self._trees[patch.stream] = self._tree_of(patch.stream, site)
        return bool(self._trees[patch.stream].ring)

    def allows_many_uploads(self, patch: PatchState, site: str) -> bool:
        """Whether many neighbors at `site` may download one chunk from this node at a time.

        They may if the tree limits who hears of it. They also may at a large origin site, where all nodes upload to all
        others constantly and a rejected node would only ask again.
        """
        plans = self._plans.get(patch.attempt)
        assignment = plans[0].active if plans is not None else None
        return (assignment is not None and assignment.columns > LARGE_SITE_RELAYS) or self.uses_tree(patch, site)

    def recipients(self, patch: PatchState, new: int) -> dict[bytes, int]:
        """Return, for each neighbor, which of the `new` data chunks it hears of at once. Requires `uses_tree`."""
        plans = self._plans.get(patch.attempt)
        assert plans is not None
        plan = plans[0]
        connected = cache(lambda: self._forwarding(patch.stream))  # lazy: half of the nodes are leaves
        relays = plan.active.relays if plan.active is not None else ()
        tree = self._trees[patch.stream]
        roots = [root for root in tree.roots if root not in relays] or tree.roots  # relays upload enough already
        found: dict[bytes, int] = {}
        for ordinal in iterate(lowest(new, HORIZON)):  # the delayed HAVE covers the rest
            root = roots[ordinal % len(roots)]
            told = [*self._children(tree, root, self._node, connected)]
            if plan.fetched >> ordinal & 1:  # imported here: the other relays need to know as well
                told += [*relays, *([root] if root in connected() else self._children(tree, root, root, connected))]
            for neighbor in told:
                found[neighbor] = found.get(neighbor, 0) | 1 << ordinal
        return found

    def _forwarding(self, stream: str) -> set[bytes]:
        nodes = self._gossip.nodes
        return {node for node in self._plans.alive() if node not in nodes or nodes[node].can_store(stream)}

    def _tree_of(self, stream: str, site: str) -> _Tree:
        running = self._gossip.running()
        sites = by_site({node: record for node, record in running.items() if matches_stream(record.follow, stream)})
        members = sites[site]
        fits = len(members) > SMALL_SITE and self._node in members
        ring = ring_of(members) if fits and all(record.addresses for record in members.values()) else []
        roots = hubs_of(sites, site, self._gossip.publishers()) if ring else []
        return _Tree(ring, {member: place for place, member in enumerate(ring)}, roots)

    def _children(
        self, tree: _Tree, root: bytes, node: bytes, connected: Callable[[], Container[bytes]]
    ) -> Iterator[bytes]:
        """Yield a node's children in the tree of `root`.

        A child that is not connected is replaced by its own children.
        """
        ring = tree.ring
        start = tree.positions[root]
        place = (tree.positions[node] - start) % len(ring)
        for child in children_of(place, len(ring)):
            neighbor = ring[(start + child) % len(ring)]
            if neighbor in connected():
                yield neighbor
            else:
                yield from self._children(tree, root, neighbor, connected)


def children_of(place: int, size: int) -> Iterator[int]:
    """Children of a place in the binomial tree of a ring of `size`, whose root is place 0.

    One tree grows each way round, so that no step is longer than half of the ring: place 1 has the children 3, 5,
    9, … and 2 has 6, 10, … .
    """
    right = size // 2
    if place <= right:
        yield from _beyond(place, right)
    if place == 0 or place > right:
        yield from (size - child for child in _beyond((size - place) % size, size - 1 - right))


def _beyond(place: int, last: int) -> Iterator[int]:
    """Yield `place` plus each power of two that is greater than `place`, up to `last`."""
    step = 1 << place.bit_length()
    while place + step <= last:
        yield place + step
        step *= 2
