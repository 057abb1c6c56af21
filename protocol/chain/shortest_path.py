"""Find the cheapest patch chain from the held versions to a target.

Patches are edges between manifests, or from nothing. Chains are ordered by bytes to download, then bytes to apply,
then length.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable, Iterable
from collections.abc import Set as AbstractSet
from typing import Final

from ..wire.manifest import Route, Transition

NOTHING: Final = b""


def plan_route(
    held: AbstractSet[bytes],
    target: bytes,
    transitions: Iterable[Transition],
    missing_bytes: Callable[[Transition], int],
    bad: AbstractSet[bytes] = frozenset(),
) -> tuple[Transition, ...] | None:
    """Return the cheapest patch chain to `target` from any manifest digest in `held`, or from nothing.

    `missing_bytes` gives the part of a patch that is not on this host yet. Patches whose publish ID is in `bad` are
    left out. Returns () if `target` is held, and None if no chain is known. The result is deterministic.
    """
    if target in held:
        return ()
    base = Route.BASE
    usable = [each for each in transitions if each.kind is not base and each.attempt not in bad]
    only: dict[bytes, Transition | None] = {}  # the patch to each version, or None if there are several
    for each in usable:
        only[each.target] = None if each.target in only else each
    end: list[Transition] = []  # where there is no choice, as along most of a chain, no cost is needed
    while target and target not in held and (patch := only.get(target)):
        del only[target]
        end.append(patch)
        target = patch.source
    start: tuple[Transition, ...] | None = ()
    if target and target not in held:
        others = (each for each in usable if each.target in only)
        start = _search(held, target, others, missing_bytes) if target in only else None
    return None if start is None else (*start, *reversed(end))


def _search(
    held: AbstractSet[bytes], target: bytes, patches: Iterable[Transition], missing_bytes: Callable[[Transition], int]
) -> tuple[Transition, ...] | None:
    edges: dict[bytes, list[Transition]] = {}
    for patch in patches:
        edges.setdefault(patch.source, []).append(patch)
    came_by: dict[bytes, Transition | None] = {}  # manifest -> last patch of the cheapest chain to it
    queued = itertools.count()
    queue: list[tuple[tuple[int, int, int], bytes, bytes, int, Transition | None]] = [
        ((0, 0, 0), start, b"", next(queued), None) for start in sorted({NOTHING, *held})
    ]
    while queue:
        # Ties are broken by publish ID, so that all nodes choose alike.
        (fetch, apply, length), at, _, _, last = heapq.heappop(queue)
        if at in came_by:
            continue
        came_by[at] = last
        if at == target:
            return _walk_back(came_by, at)
        for patch in edges.get(at, ()):
            if patch.target not in came_by:
                size = sum(part.size for part in patch.parts)
                cost = (fetch + missing_bytes(patch), apply + size, length + 1)
                heapq.heappush(queue, (cost, patch.target, patch.attempt, next(queued), patch))
    return None


def _walk_back(came_by: dict[bytes, Transition | None], at: bytes) -> tuple[Transition, ...]:
    route: list[Transition] = []
    while (patch := came_by[at]) is not None:
        route.append(patch)
        at = patch.source
    return tuple(reversed(route))
