"""Decide whether a trainer node can stop without taking a version with it."""

from __future__ import annotations

from ...protocol.swarm.core import Swarm
from ...protocol.wire.manifest import Transition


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
