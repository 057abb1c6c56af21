"""Decide which snapshots and cumulative patches are due, to keep bootstrap chains short.

A cumulative patch leads from a registered base, or from the previous one's target, to the latest version. A snapshot
leads there from nothing.
"""

from __future__ import annotations

from collections.abc import Iterable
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
) -> list[Anchor]:
    """Return the snapshots and cumulative patches due for `version` with manifest `head`, most useful first.

    `frozen` is the (manifest, version) of the last cumulative patch's target, whose bytes the publisher still holds. An
    interval of 0 means never, but new hosts must always have a chain. So a snapshot is due if the chain from nothing is
    gone or over twice the size of its snapshot, a cumulative patch if the chain from a base is gone, and either if its
    chain is about to leave the gossip window.
    """
    known = list(transitions)
    bases = registered_bases(known)
    due = []
    if _full_due(head, version, known, full_every, has_base=bool(bases)):
        due.append(Anchor(Route.FULL, b""))
    due += [Anchor(Route.SKIP, base) for base in bases if _skip_due(base, head, version, known, anchor_every)]
    if anchor_every and frozen is not None and version - frozen[1] >= anchor_every:
        due.append(Anchor(Route.SKIP, frozen[0]))
    return due


def _skip_due(base: bytes, head: bytes, version: int, known: list[Transition], anchor_every: int) -> bool:
    """Whether a new cumulative patch from one base is due."""
    chain = plan_route(frozenset((base,)), head, [each for each in known if each.kind is not Route.FULL], size_of)
    if chain is None:
        return True
    if not chain:
        return False  # the base is the newest version
    if version - chain[0].version >= _FAR:
        return True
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
