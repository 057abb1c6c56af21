"""Decide whether a trainer node can stop without taking a version with it, and where to go on if it did."""

from __future__ import annotations

from collections.abc import Iterable

from ...protocol.sharding.bootstrap_chain import hosted_versions
from ...protocol.swarm.core import Swarm
from ...protocol.wire.manifest import Route, Transition


def stranded_version(swarm: Swarm, stream: str, node: bytes) -> int | None:
    """Return the first version that may need chunks which only `node` has, as far as this swarm knows.

    A version is safe once another online node holds it or a later one. So it is if the patch that made it is whole in
    the mirror or here, as steps are on the head.
    """
    others = (record for other, record in swarm.presence.online().items() if other != node)
    held = [(each.epoch, each.version) for record in others for each in record.all_heads if each.stream == stream]
    newest, mirrored = max(held, default=(-1, -1)), swarm.downloader.planner.mirrored.get(stream, ())

    def is_elsewhere(patch: Transition) -> bool:
        state = swarm.downloader.inventory.patches.get(patch.attempt)
        return patch.attempt in mirrored or (swarm.node != node and state is not None and state.complete())

    later = [each for each in swarm.gossip.routes(stream) if each.order > newest]
    safe = {each.target for each in later if is_elsewhere(each)}
    own = (each for each in later if any(part.node == node and part.count for part in each.parts))
    return min((each.version for each in own if each.target not in safe), default=None)


def reachable_version(swarm: Swarm, stream: str, trainers: Iterable[bytes] = ()) -> bytes:
    """On the head, return the manifest digest of the version from which the next step should lead.

    That is the latest one, unless its trainer has gone with steps that no host took. A step from the version before
    those spares all hosts a snapshot. A node has gone unless it is connected or one of the next step's `trainers`,
    because a head that has just started takes a killed node for online.
    """
    latest, mirrored = swarm.gossip.head_digest(stream) or b"", swarm.downloader.planner.mirrored.get(stream, ())
    present = {*trainers, *(peer.node for peer in swarm.connected())}

    def is_orphan(patch: Transition) -> bool:
        return not all(part.node in present for part in patch.parts[1:] if part.count)

    def is_lost(patch: Transition) -> bool:
        state = swarm.downloader.inventory.patches.get(patch.attempt)
        return is_orphan(patch) and patch.attempt not in mirrored and not (state and state.complete())

    routes = swarm.gossip.routes(stream)
    steps = {each.target: each for each in routes if each.kind is Route.STEP}
    if latest not in steps or not is_orphan(steps[latest]):
        return latest
    snapshots = {each.target for each in routes if each.kind is Route.FULL and not is_lost(each)}
    held, name, reachable = hosted_versions(swarm.presence, stream) | snapshots, latest, latest
    while name not in held:
        if (step := steps.pop(name, None)) is None:
            return latest
        name, reachable = step.source, step.source if is_lost(step) else reachable
    return reachable
