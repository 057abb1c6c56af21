"""Find the cheapest path to one version from every other, applying patches forwards or backwards."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable
from typing import NamedTuple

from ..wire.manifest import Route, Transition


class Move(NamedTuple):
    """A patch, and whether it is taken from its target to its source."""

    patch: Transition
    backward: bool

    @property
    def start(self) -> bytes:
        """The manifest digest that the move leaves, or nothing for a snapshot."""
        return self.patch.target if self.backward else self.patch.source

    @property
    def end(self) -> bytes:
        """The manifest digest that the move reaches."""
        return self.patch.source if self.backward else self.patch.target


class PathsTo:
    """The cheapest paths to `target`. `cost` returns None for a move that is not possible."""

    def __init__(self, target: bytes, patches: Iterable[Transition], cost: Callable[[Move], int | None]) -> None:
        arriving: dict[bytes, list[Move]] = {}
        for patch in patches:
            if patch.kind is not Route.BASE:
                arriving.setdefault(patch.target, []).append(Move(patch, backward=False))
            if patch.kind is Route.STEP and patch.source:
                arriving.setdefault(patch.source, []).append(Move(patch, backward=True))
        self.costs = {target: 0}
        """By manifest digest, for each version from which a path leads to the target."""
        self._first: dict[bytes, Move] = {}
        queue = [(0, target)]
        while queue:
            total, at = heapq.heappop(queue)
            for move in arriving.pop(at, ()):
                own = cost(move)
                if own is not None and (move.start not in self.costs or total + own < self.costs[move.start]):
                    self.costs[move.start], self._first[move.start] = total + own, move
                    heapq.heappush(queue, (total + own, move.start))

    def path(self, start: bytes) -> tuple[Move, ...]:
        """Return the moves from a version in `costs`."""
        moves = []
        while (move := self._first.get(start)) is not None:
            moves.append(move)
            start = move.end
        return tuple(moves)
