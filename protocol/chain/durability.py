"""Find the copy and the patches from which a version can still be made, and the places that store them.

Whatever deletes data or promises that a version is safe asks `find_recipe`. The callers differ only in the places that
they count on. A patch record is no evidence of its chunks, and a patch is worthless without the version before it.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Collection, Container, Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from ..wire.manifest import Route, Transition
from .shortest_path import NOTHING

MIRROR: Final = b"mirror"
"""The place that stands for the mirror. Every other place is a node ID."""


@dataclass(frozen=True, slots=True)
class Holding:
    """The copies and patches of a stream that one place stores."""

    versions: Collection[bytes] = ()
    """The manifest digests of its whole copies."""
    patches: Container[bytes] = ()
    """The publish IDs of the patches that it has in full."""
    parts: Container[bytes] = ()
    """The publish IDs of the patches for which it stores only the part that it encoded."""


@dataclass(frozen=True, slots=True)
class Recipe:
    """One way to make the version `target`: apply `chain` to a copy of `start`, or to nothing if that is empty."""

    target: bytes
    start: bytes
    chain: tuple[Transition, ...]
    places: frozenset[bytes]
    """The places that together store the copy and the patches."""


def find_recipe(
    wanted: Iterable[bytes], patches: Iterable[Transition], holdings: Mapping[bytes, Holding]
) -> Recipe | None:
    """Return the recipe with the fewest patch bytes for the first `wanted` manifest that the `holdings` still give.

    Of two places that have the same thing, it names the earlier one. Patches count only forwards, because their records
    do not say whether they also apply backwards. Each patch is looked at once, however many versions are wanted.
    """
    copies = {name: place for place, held in reversed(list(holdings.items())) for name in held.versions}
    stores = {place: held.patches for place, held in holdings.items() if held.patches != ()}
    leading_to: dict[bytes, list[Transition]] = {}
    for patch in patches:
        if patch.kind is not Route.BASE:
            leading_to.setdefault(patch.target, []).append(patch)

    def places_of(patch: Transition) -> list[bytes]:
        for place, stored in stores.items():
            if patch.attempt in stored:
                return [place]
        origins = [part.node for number, part in enumerate(patch.parts) if part.count or not number]
        return origins if all(node in holdings and patch.attempt in holdings[node].parts for node in origins) else []

    onwards: dict[bytes, Transition | None] = {}  # what a failed search has visited cannot be made either
    queued = itertools.count()
    for target in filter(None, wanted):
        queue: list[tuple[int, int, bytes, int, bytes, Transition | None]] = [(0, 0, b"", 0, target, None)]
        while queue:
            size, length, _, _, at, following = heapq.heappop(queue)
            if at in onwards:
                continue
            onwards[at] = following
            if at == NOTHING or at in copies:
                chain, places = [], {copies[at]} if at else set()
                while following is not None:
                    chain.append(following)
                    places.update(places_of(following))
                    following = onwards[following.target]
                return Recipe(target, at, tuple(chain), frozenset(places))
            for patch in filter(places_of, leading_to.get(at, ())):
                total = size + sum(part.size for part in patch.parts)
                heapq.heappush(queue, (total, length + 1, patch.attempt, next(queued), patch.source, patch))
    return None
