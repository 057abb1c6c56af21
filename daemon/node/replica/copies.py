"""Describe the copies that a version can be made from, and list those that other nodes hold."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from functools import partial
from pathlib import Path

from ....protocol.ids import digest
from ....protocol.swarm.block_trade import BlockTrade
from ....protocol.wire.layout import BLOCK_BYTES, Layout
from ....protocol.wire.manifest import NodeRecord
from ....storage.errors import FolderStuckError
from ....storage.patch.replay import Extent, Read
from ....storage.slots.partial_copy import first_blocks
from ...runtime.mount import Mount
from ..net.block_transfer import Body
from ..net.view import View


class Distance(IntEnum):
    """Where a copy is. The value is the cost of sixteen of its bytes, in bytes from another site."""

    LOCAL = 0
    SITE = 1
    SHARES = 2
    FAR = 16


@dataclass(frozen=True, slots=True)
class Copy:
    """Some or all bytes of the version `manifest`. A local one has `read`, and a `name` that tells it from others.

    With `trade`, the bytes are in the partial copies of its partners.
    """

    manifest: bytes
    distance: Distance = Distance.LOCAL
    name: str = ""
    read: Read = field(default=lambda *_: None, compare=False)
    trade: BlockTrade | None = None

    @classmethod
    def of_files(cls, manifest: bytes, directory: Path, layout: Layout, mount: Mount | None = None) -> Copy:
        """Describe a checkpoint directory. One of the user's has a `mount`."""
        read = partial(_read_file, directory, layout)
        return cls(manifest, name=str(directory), read=partial(_read_unless_stuck, mount, read) if mount else read)

    @classmethod
    def of_blocks(cls, manifest: bytes, blocks: Mapping[int, Body], layout: Layout) -> Copy:
        """Describe blocks in memory, by their numbers."""
        return cls(manifest, name="memory", read=partial(_read_block, blocks, layout.derived(first_blocks)))


def _read_file(directory: Path, layout: Layout, file: int, offset: int, size: int) -> bytes | None:
    try:
        descriptor = os.open(directory / layout.files[file].path, os.O_RDONLY | os.O_NONBLOCK)
        try:
            return os.pread(descriptor, size, offset)
        finally:
            os.close(descriptor)
    except OSError:
        return None


def _read_unless_stuck(mount: Mount, read: Callable[..., bytes | None], *extent: int) -> bytes | None:
    try:
        return mount.call(read, *extent)
    except FolderStuckError:
        return None


def _read_block(blocks: Mapping[int, Body], firsts: list[int], file: int, offset: int, size: int) -> memoryview | None:
    data = blocks.get(firsts[file] + offset // BLOCK_BYTES)
    return None if data is None else memoryview(data)[offset % BLOCK_BYTES :][:size]


def blocks_of(extents: Iterable[Extent], layout: Layout) -> list[int]:
    """Return the rising numbers of the blocks that some extents touch."""
    firsts = layout.derived(first_blocks)
    return sorted(
        {
            firsts[file] + index
            for file, offset, size in extents
            for index in range(offset // BLOCK_BYTES, -(-(offset + size) // BLOCK_BYTES))
        }
    )


def copies_elsewhere(view: View, stream: str, target: bytes) -> Iterator[Copy]:
    """Yield the copies in peers' slots and in shares, for a reader of `target`. A peer counts for one copy."""
    site = view.site
    peers = {peer.node: record for peer in view.connected() if (record := view.records.nodes.get(peer.node))}
    for record in peers.values():
        distance = Distance.SITE if record.site == site else Distance.FAR
        yield from _copy_of(record, stream, distance)
    yield Copy(target, Distance.FAR)  # a peer may have it in a slot that it does not advertise
    if (own := view.own_record) and view.node in view.records.publishers():
        pending = (head for head in own.all_heads if head.stream == stream and head not in own.block_heads)
        yield from (Copy(head.manifest, Distance.SHARES) for head in pending)  # it is the only trainer node
    sharded = (each for each in view.records.routes(stream) if len(each.parts) > 1)
    if (newest := max(sharded, key=lambda each: each.order, default=None)) is None:
        return
    nodes, trainer = {part.node for part in newest.parts}, view.records.nodes.get(newest.parts[-1].node)
    near = {node for node in nodes & peers.keys() if peers[node].site == site}
    if trainer is not None and trainer.site != site:  # the head would fetch the shares from there
        near.discard(newest.parts[0].node)
    if near or view.node in nodes:
        yield Copy(newest.target, Distance.SHARES)
    if newest.parts[0].node in peers:  # the head passes on the blocks of the shares and of its own peers
        yield Copy(newest.target, Distance.FAR)
        for record in view.online().values():
            yield from _copy_of(record, stream, Distance.FAR)


def count_rivals(view: View, stream: str) -> int:
    """Return how many hosts of this site are joining by blocks like this one, but are not connected to it."""
    if stream not in view.joins:
        return 0
    reached = {view.node, *(peer.node for peer in view.connected())}
    return sum(
        any(head.stream == stream for head in record.slot_heads)
        and all(head.stream != stream for head in record.all_heads)
        for node, record in view.online().items()
        if record.site == view.site and node not in reached
    )


def crowding(node: bytes, copy: Copy, holders: int, rivals: int) -> float:
    """Return the surcharge on a neighbor's copy, in multiples of the bytes to read, while `rivals` cannot trade.

    They would all wait for the host with the newest files. So each draws an exponential surcharge for each version,
    which spreads them over the versions in proportion to their `holders`.
    """
    draw = (int.from_bytes(digest(node + copy.manifest)[:4]) + 1) / 2**32
    return -math.log(draw) * rivals / holders


def _copy_of(record: NodeRecord, stream: str, distance: Distance) -> list[Copy]:
    return [Copy(head.manifest, distance) for head in record.block_heads if head.stream == stream][:1]
