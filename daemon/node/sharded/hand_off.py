"""Decide whether a trainer node can stop without losing a version, and which version is the parent after a loss."""

from __future__ import annotations

from collections.abc import Collection

from ....protocol.gossip.records import Records
from ....protocol.swarm.holdings import Holdings, encoded_by
from ....protocol.wire.manifest import Route
from ....storage.shares.baseline import Baseline
from ..net.view import View


def stranded_version(lasting: Holdings, node: bytes) -> int | None:
    """Return the first version that `node` encoded and that cannot be made from the holdings `lasting`."""
    safe = lasting.newest_order() or (-1, -1)
    stranded = [order for order in encoded_by(lasting.gossip, lasting.stream, node) if order > safe]
    return min(stranded)[1] if stranded else None


def is_ahead_of_gossip(gossip: Records, stream: str, share: Baseline) -> bool:
    """Return whether the share's committed version is newer than any that gossip has brought."""
    head = gossip.head(stream)
    heard = max((head.epoch, head.version) if head else (0, 0), (gossip.deleted.get(stream, 0), 0))
    return share.committed.order > heard


def is_undecided(gossip: Records, stream: str, share: Baseline) -> bool:
    """Return whether a sealed part may belong to a version that gossip has yet to bring."""
    if is_ahead_of_gossip(gossip, stream, share):
        return True
    pending = share.pending
    if not pending.attempt or any(each.attempt == pending.attempt for each in gossip.manifests.values()):
        return False
    latest = gossip.head_digest(stream) or b""
    return pending.parent == latest or bool(pending.parent and pending.parent not in gossip.manifests)


def step_source(view: View, stream: str, trainers: Collection[bytes]) -> bytes:
    """On the head, return the manifest digest of the version from which these `trainers`' next patch should start.

    That is the latest one, unless its trainer, or a destroyed head, has gone with patches that no host took. An
    incremental patch from the version before those spares all hosts a snapshot.

    A node has gone unless it is connected or one of the `trainers`, because a head that has just started takes a
    killed node for online. A host that is counted wrongly costs only a later snapshot.
    """
    latest, present = view.records.head_digest(stream) or b"", {*trainers, *(peer.node for peer in view.connected())}
    steps = [each for each in view.records.patches_to(stream, latest) if each.kind is Route.STEP]
    has_metadata = view.transition_to(stream, latest) is not None
    own = view.holdings(stream, ()).places[view.node].parts  # a restored head has its predecessor's ID, but no chunks
    is_here = has_metadata and all(step.attempt in own for step in steps if step.parts[0].count)
    if is_here and all(part.node in present for step in steps for part in step.parts[1:] if part.count):
        return latest
    hosts = (node for node, record in view.online().items() if stream not in record.seeding)
    newest = view.holdings(stream, (*sorted(present), *hosts)).newest()
    return newest.target if newest else latest
