"""Choose the patch chain that trainer nodes keep complete for new hosts."""

from __future__ import annotations

from collections.abc import Sequence

from ..gossip.records import Records
from ..wire.manifest import Route, Transition
from .shortest_path import plan_route
from .snapshot_policy import size_of


def bootstrap_chain(patches: Sequence[Transition], latest: bytes) -> tuple[Transition, ...]:
    """Return the chain from the newest snapshot to the manifest `latest`, or () if there is none.

    An older snapshot may give a slightly cheaper chain, but it may have been replaced because a part of it is gone.
    """
    newest = max(((each.epoch, each.version) for each in patches if each.kind is Route.FULL), default=(0, 0))
    recent = [each for each in patches if (each.epoch, each.version) >= newest]
    return (plan_route(frozenset(), latest, recent, size_of) if latest else None) or ()


def is_sharded(gossip: Records, stream: str) -> bool:
    """Return whether the latest version is sharded, or follows a sharded one only through rollbacks without a copy.

    Such a rollback has one part. Unlike an ordinary incremental patch, it has no `checksums`.
    """
    steps = {
        each.target: each.source for each in gossip.routes(stream) if each.kind is Route.STEP and not each.checksums
    }
    name = gossip.head_digest(stream) or b""
    while (version := gossip.manifests.get(name)) and not version.parts[1:]:
        name = steps.pop(name, b"")
    return version is not None
