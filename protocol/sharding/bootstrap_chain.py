"""Choose the patch chain that trainer nodes keep complete for new hosts."""

from __future__ import annotations

from collections.abc import Sequence

from ..chain.shortest_path import plan_route
from ..chain.snapshot_policy import size_of
from ..wire.manifest import Route, Transition


def bootstrap_chain(patches: Sequence[Transition], latest: bytes) -> tuple[Transition, ...]:
    """Return the chain from the newest snapshot to the manifest `latest`, or () if there is none.

    An older snapshot may give a slightly cheaper chain, but it may have been replaced because a part of it is gone.
    """
    newest = max(((each.epoch, each.version) for each in patches if each.kind is Route.FULL), default=(0, 0))
    recent = [each for each in patches if (each.epoch, each.version) >= newest]
    return (plan_route(frozenset(), latest, recent, size_of) if latest else None) or ()
