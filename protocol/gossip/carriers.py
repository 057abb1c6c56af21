"""Choose extra streams to follow, for hosts of earlier releases whose neighbors follow only other streams."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from collections.abc import Set as AbstractSet

from ..wire.manifest import FOLLOWERS_REVISION, NodeRecord
from .dialer import ENOUGH
from .presence import downloads
from .topology import FULL_MESH, wanted_links


def streams_to_carry(
    nodes: Mapping[bytes, NodeRecord],
    me: bytes,
    publishers: AbstractSet[bytes],
    peers: Iterable[bytes],
    online: AbstractSet[bytes],
    streams: Collection[str],
) -> set[str]:
    """Return the streams that `me` should follow for peers of earlier releases that cannot be dialed.

    They choose neighbors without regard to streams. If none has a stream, the one with the lowest ID steps in.
    """
    found: set[str] = set()
    for peer in peers if len(nodes) > FULL_MESH else ():
        record = nodes.get(peer)
        if record is None or record.addresses or record.revision >= FOLLOWERS_REVISION:
            continue
        needed = [stream for stream in streams if stream not in found and downloads(record, stream)]
        if not needed or me not in (neighbors := wanted_links(nodes, peer, publishers)):
            continue
        others = [node for node in neighbors if node != me and node in online and nodes[node].addresses]
        dials_seeds = len(others) + 1 < ENOUGH
        if dials_seeds or any(node < me and nodes[node].revision >= FOLLOWERS_REVISION for node in others):
            continue
        found.update(stream for stream in needed if not any(downloads(nodes[node], stream) for node in others))
    return found
