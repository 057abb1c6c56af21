"""Decide which snapshots and cumulative patches are due, to keep bootstrap chains short.

A cumulative patch leads from a registered base, or from the previous one's target, to the latest version. A snapshot
leads there from nothing.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Container, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from ..gossip.state import WINDOW
from ..gossip.window import Order
from ..wire.manifest import Route, Transition
from .shortest_path import plan_route

_FAR: Final = WINDOW * 3 // 4
"""The age in versions at which a patch is about to leave the gossip window."""


@dataclass(frozen=True, slots=True)
class Anchor:
    """A snapshot or cumulative patch to encode for the latest version. `source` is empty for a snapshot."""

    kind: Route
    source: bytes


class _Ages:
    """Counts the versions that follow an earlier one, up to the `latest`. Their numbers may have gaps."""

    def __init__(self, known: Sequence[Transition], latest: Order, *, by_number: bool) -> None:
        self._versions = sorted(dict.fromkeys([*((each.epoch, each.version) for each in known), latest]))
        self._latest = latest
        self._by_number = by_number
        self._first_epoch = sorted({epoch for epoch, _ in self._versions})[-2:][0]

    def of(self, order: Order) -> int:
        return bisect_right(self._versions, self._latest) - bisect_right(self._versions, order)

    def is_far(self, patch: Transition) -> bool:
        """Whether a patch has left the gossip window, or is about to."""
        by_number = self._by_number and self._latest[1] - patch.version >= _FAR
        return by_number or patch.epoch < self._first_epoch or self.of(patch.order) >= _FAR

    def is_expiring(self, chain: Sequence[Transition], known: Sequence[Transition]) -> bool:
        """Whether a chain is about to leave the gossip window, and newer patches do not connect its two ends."""
        young = (each for each in known if not self.is_far(each))
        return self.is_far(chain[0]) and plan_route({chain[0].source}, chain[-1].target, young, size_of) is None


def registered_bases(transitions: Iterable[Transition]) -> dict[bytes, Transition]:
    """Return the newest record of each registered base, by the base's manifest."""
    found: dict[bytes, Transition] = {}
    base = Route.BASE
    for each in transitions:
        if each.kind is base and (each.target not in found or found[each.target].order < each.order):
            found[each.target] = each
    return found


def due_renewals(order: Order, transitions: Iterable[Transition], *, by_number: bool = False) -> list[Transition]:
    """Return the base records to sign again before they leave the gossip window, given the latest (epoch, version).

    Their metadata defines a base's bytes, so a host that holds the base needs them however old it is. With
    `by_number`, the window is also that of releases up to 0.4.0, which counts version numbers.
    """
    known = list(transitions)
    if not (bases := registered_bases(known)):
        return []
    ages = _Ages(known, order, by_number=by_number)
    return [each for each in bases.values() if each.epoch < order[0] or ages.is_far(each)]


def due_anchors(
    head: bytes,
    version: int,
    transitions: Iterable[Transition],
    *,
    frozen: tuple[bytes, int] | None,
    anchor_every: int,
    full_every: int,
    spare_bytes: int = 0,
    by_number: bool = False,
) -> list[Anchor]:
    """Return the snapshots and cumulative patches due for `version` with manifest `head`, most useful first.

    `frozen` is the (manifest, version) from which the next cumulative patch starts, apart from those from bases. An
    interval of 0 means never, but new hosts must always have a chain. So a snapshot is due if the chain from nothing is
    gone or over twice the size of its snapshot, a cumulative patch if the chain from a base is gone, and either if its
    chain is about to leave the gossip window. A chain from a base is left as it is while its incremental patches total
    less than `spare_bytes`. The intervals count versions, and `by_number` is as in `due_renewals`.
    """
    known = list(transitions)
    bases = registered_bases(known)
    epoch = max((each.epoch for each in known), default=0)
    ages, due = _Ages(known, (epoch, version), by_number=by_number), []
    if _full_due(head, ages, known, full_every, has_base=bool(bases)):
        due.append(Anchor(Route.FULL, b""))
    due += [Anchor(Route.SKIP, base) for base in bases if _skip_due(base, head, ages, known, anchor_every, spare_bytes)]
    if anchor_every and frozen is not None:
        start = min((each.epoch for each in known if each.target == frozen[0]), default=epoch), frozen[1]
        if ages.of(start) >= anchor_every:
            due.append(Anchor(Route.SKIP, frozen[0]))
    return due


def cumulative_start(head: bytes, stored: Iterable[Transition], held: Container[bytes] | None) -> bytes:
    """Return the version from which the next cumulative patch helps a host that holds one of `held`, or b"".

    Such patches form a chain, which begins at the oldest of these versions that the `stored` incremental patches reach.
    None stands for all versions.
    """
    patches = list(stored)
    steps = {each.target: each.source for each in patches if each.kind is Route.STEP and each.source}
    way = [head]  # newest first
    while way[-1] in steps:
        way.append(steps.pop(way[-1]))
    while way and held is not None and way[-1] not in held:
        way.pop()
    on_way = set(way)
    ends = {each.target for each in patches if each.kind is Route.SKIP and (held is None or each.source in on_way)}
    return next((name for name in way if name in ends), way[-1] if way else b"")


def _skip_due(
    base: bytes, head: bytes, ages: _Ages, known: list[Transition], anchor_every: int, spare_bytes: int
) -> bool:
    """Whether a new cumulative patch from one base is due."""
    patches = [each for each in known if each.kind is not Route.FULL]
    chain = plan_route(frozenset((base,)), head, patches, size_of)
    if chain is None:
        return True
    if not chain:
        return False  # the base is the newest version
    if ages.is_expiring(chain, patches):
        return True
    if sum(size_of(each) for each in chain if each.kind is Route.STEP) < spare_bytes:
        return False
    began = min(each.order for each in known if base in {each.target, each.source})
    skips = [each.order for each in known if each.kind is Route.SKIP and each.source == base]
    return bool(anchor_every) and ages.of(max([began, *skips])) >= anchor_every


def _full_due(head: bytes, ages: _Ages, known: list[Transition], full_every: int, *, has_base: bool) -> bool:
    fulls = [each for each in known if each.kind is Route.FULL]
    if not fulls and has_base:
        # A stream that began with a base gets a snapshot only through `full_every`. Hosts without the base fetch
        # blocks.
        return bool(full_every) and ages.of(min(each.order for each in known)) >= full_every
    if full_every and fulls and ages.of(max(each.order for each in fulls)) >= full_every:
        return True
    chain = plan_route(frozenset(), head, known, size_of)
    if chain is None:
        return True
    chain_bytes = sum(part.size for patch in chain for part in patch.parts)
    return chain_bytes > 2 * size_of(chain[0]) or ages.is_expiring(chain, known)


def size_of(transition: Transition) -> int:
    """Return the encrypted size of a patch's data chunks."""
    return sum(part.size for part in transition.parts)
