"""Choose the same-site peers that get a HAVE immediately.

In a small site, all do. In a large one they would all request from the same few peers, so each chunk follows a binomial
tree: a node notifies its children at once, and the others later in case a parent has failed. The roots rotate among the
members that everyone is connected to, and every edge is a topology link.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from functools import cache

from ..bitmap import EVERYTHING, iterate, lowest
from ..gossip.state import Gossip
from ..gossip.topology import SMALL_SITE, by_site, hubs_of, ring_of
from ..scheduler.picker import HORIZON, Plans
from ..scheduler.relay_assignment import MANY_BORDERS
from .patch_state import PatchState


class HaveFanout:
    """Computes the recipients of `node`'s immediate HAVEs."""

    def __init__(self, gossip: Gossip, plans: Plans, node: bytes) -> None:
        self._gossip = gossip
        self._plans = plans
        self._node = node
        self._site = ""
        self._moves = -1
        self._ring: list[bytes] = []  # members of the site in their order; empty for one in which all are told
        self._places: dict[bytes, int] = {}  # of each in the ring
        self._roots: list[bytes] = []

    def brought(self, series: PatchState) -> int:
        """Bitmap of the data ordinals that others wait to hear of from this node: it makes them, or brings them in."""
        plans = self._plans.get(series.attempt)
        return plans[0].mine | plans[0].fetched if plans is not None else EVERYTHING

    def tells_few(self, series: PatchState, site: str) -> bool:
        """Whether not all mates at `site` are told at once of what has come of a series.

        All are where a seed is, for each of them brings something in; and where some cannot be dialled: links of the
        tree would be missing.
        """
        plans = self._plans.get(series.attempt)
        if plans is None or plans[0].active is None or plans[0].is_home:
            return False
        if (self._moves, self._site) != (self._gossip.moves, site):
            self._moves, self._site = self._gossip.moves, site
            self._look_around(site)
        return bool(self._ring)

    def serves_many(self, series: PatchState, site: str) -> bool:
        """Whether many mates at `site` may take a chunk from here at a time.

        They may where few are told of it; and beside the seed of a large site, where each has others to give: all are
        sent to all the time, and who was refused would only ask again.
        """
        plans = self._plans.get(series.attempt)
        dealing = plans[0].active if plans is not None else None
        return (dealing is not None and dealing.columns > MANY_BORDERS) or self.tells_few(series, site)

    def told(self, series: PatchState, new: int) -> dict[bytes, int]:
        """What of the data ordinals `new` each mate is told of at once, where `tells_few`."""
        plans = self._plans.get(series.attempt)
        assert plans is not None
        plan, linked = plans[0], cache(self._plans.alive)  # half of all have nobody below them, and need not know
        borders = plan.active.borders if plan.active is not None else ()
        roots = [root for root in self._roots if root not in borders] or self._roots  # borders pass on enough
        found: dict[bytes, int] = {}
        for ordinal in iterate(lowest(new, HORIZON)):  # the delayed HAVE covers the rest
            root = roots[ordinal % len(roots)]
            told = [*self._below(root, self._node, linked)]
            if plan.fetched >> ordinal & 1:  # this node brought it in: the other borders decide by that, too
                told += [*borders, *([root] if root in linked() else self._below(root, root, linked))]
            for mate in told:
                found[mate] = found.get(mate, 0) | 1 << ordinal
        return found

    def _look_around(self, site: str) -> None:
        sites = by_site(self._gossip.running())
        members = sites[site]
        fits = len(members) > SMALL_SITE and self._node in members
        self._ring = ring_of(members) if fits and all(record.addresses for record in members.values()) else []
        self._places = {member: place for place, member in enumerate(self._ring)}
        self._roots = hubs_of(sites, site, self._gossip.publishers()) if self._ring else []

    def _below(self, root: bytes, node: bytes, linked: Callable[[], Container[bytes]]) -> Iterator[bytes]:
        """Children of a node in the tree of a root; in place of those to which this node is not linked, theirs."""
        ring = self._ring
        start = self._places[root]
        place = (self._places[node] - start) % len(ring)
        for child in children_of(place, len(ring)):
            mate = ring[(start + child) % len(ring)]
            if mate in linked():
                yield mate
            else:
                yield from self._below(root, mate, linked)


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
    """Children of a place of which there are `last` beside the root: a power of two that is larger than it farther."""
    step = 1 << place.bit_length()
    while place + step <= last:
        yield place + step
        step *= 2
