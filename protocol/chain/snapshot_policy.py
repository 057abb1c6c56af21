"""Decide which snapshots and cumulative patches are due, to keep bootstrap chains short.

A cumulative patch leads from a registered base, or from the previous one's target, to the latest version. A snapshot
leads there from nothing.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from dataclasses import dataclass
from typing import Final

from ..gossip.state import WINDOW
from ..wire.manifest import Route, Transition
from .shortest_path import plan_route

_FAR: Final = WINDOW * 3 // 4
"""Patches this many versions old are about to leave the gossip window."""


@dataclass(frozen=True, slots=True)
class Anchor:
    """A snapshot or cumulative patch to encode for the latest version. `source` is empty for a snapshot."""

    kind: Route
    source: bytes


def registered_bases(transitions: Iterable[Transition]) -> dict[bytes, Transition]:
    """Return the newest record of each registered base, by the base's manifest."""
    found: dict[bytes, Transition] = {}
    for each in transitions:
        if each.kind is Route.BASE and (each.target not in found or _order(found[each.target]) < _order(each)):
            found[each.target] = each
    return found


def due_renewals(order: tuple[int, int], transitions: Iterable[Transition]) -> list[Transition]:
    """Return the base records to sign again before they leave the gossip window, given the latest (epoch, version).

    Their metadata defines a base's bytes, so a host that holds the base needs them however old it is.
    """
    epoch, version = order
    bases = registered_bases(transitions).values()
    return [each for each in bases if each.epoch < epoch or version - each.version >= _FAR]


def due_anchors(
    head: bytes,
    version: int,
    transitions: Iterable[Transition],
    *,
    frozen: tuple[bytes, int] | None,
    anchor_every: int,
    full_every: int,
    spare_bytes: int = 0,
) -> list[Anchor]:
    """Return the snapshots and cumulative patches due for `version` with manifest `head`, most useful first.

    `frozen` is the (manifest, version) from which the next cumulative patch starts, apart from those from bases. An
    interval of 0 means never, but new hosts must always have a chain. So a snapshot is due if the chain from nothing is
    gone or over twice the size of its snapshot, a cumulative patch if the chain from a base is gone, and either if its
    chain is about to leave the gossip window. A chain from a base is left as it is while its steps are below
    `spare_bytes`.
    """
    known = list(transitions)
    bases = registered_bases(known)
    due = []
    if _full_due(head, version, known, full_every, has_base=bool(bases)):
        due.append(Anchor(Route.FULL, b""))
    due += [
        Anchor(Route.SKIP, base) for base in bases if _skip_due(base, head, version, known, anchor_every, spare_bytes)
    ]
    if anchor_every and frozen is not None and version - frozen[1] >= anchor_every:
        due.append(Anchor(Route.SKIP, frozen[0]))
    return due


def cumulative_start(head: bytes, stored: Iterable[Transition], held: Container[bytes] | None) -> bytes:
    """Return the version from which the next cumulative patch helps a host that holds one of `held`, or b"".

    Such patches form a chain, which begins at the oldest of these versions that the `stored` steps reach. None stands
    for all versions.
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
    base: bytes, head: bytes, version: int, known: list[Transition], anchor_every: int, spare_bytes: int
) -> bool:
    """Whether a new cumulative patch from one base is due."""
    chain = plan_route(frozenset((base,)), head, [each for each in known if each.kind is not Route.FULL], size_of)
    if chain is None:
        return True
    if not chain:
        return False  # the base is the newest version
    if version - chain[0].version >= _FAR:
        return True
    if sum(size_of(each) for each in chain if each.kind is Route.STEP) < spare_bytes:
        return False
    began = min(each.version for each in known if base in {each.target, each.source})
    skips = [each.version for each in known if each.kind is Route.SKIP and each.source == base]
    return bool(anchor_every) and version - max([began, *skips]) >= anchor_every


def _full_due(head: bytes, version: int, known: list[Transition], full_every: int, *, has_base: bool) -> bool:
    fulls = [each for each in known if each.kind is Route.FULL]
    if not fulls and has_base:
        # A stream that began with a base gets a snapshot only through `full_every`. Hosts without the base fetch
        # blocks.
        return bool(full_every) and any(version - each.version >= full_every for each in known)
    if full_every and fulls and version - max(each.version for each in fulls) >= full_every:
        return True
    chain = plan_route(frozenset(), head, known, size_of)
    if chain is None:
        return True
    return sum(size_of(patch) for patch in chain) > 2 * size_of(chain[0]) or version - chain[0].version >= _FAR


def _order(transition: Transition) -> tuple[int, int]:
    return transition.epoch, transition.version


def size_of(transition: Transition) -> int:
    """Return the encrypted size of a patch's data chunks."""
    return sum(part.size for part in transition.parts)
