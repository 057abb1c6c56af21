"""Pass blocks from one peer to another on the head of a sharded stream, which has no whole copy to read them from."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final
from weakref import WeakValueDictionary

from ....protocol.ids import digest
from ....protocol.wire.layout import BLOCK_BYTES, Layout
from ....storage.block_table import block_table
from ....storage.verify import DIGEST_BYTES
from ..net.block_uploader import Block, ReadBlock, RunRead, copy_in_thread
from ..net.driver import SwarmDriver
from ..net.range_transfer import BlockPart
from .replica import Replica

_KEEP_S: Final = 60.0
"""How long a host's block is kept. New trainer nodes each need rows of the same blocks, and ask in the same order."""


class BlockRelay:
    """Reads a block with `local`, or else from shares or a peer that holds its version. Call it on the event loop."""

    def __init__(
        self, local: ReadBlock, replicas: Mapping[str, Replica], driver: SwarmDriver, keep_bytes: int = 0
    ) -> None:
        self._local = local
        self._replicas = replicas
        self._driver = driver
        self._last: tuple[bytes, Layout | None, bytes | None] = b"", None, None  # the version that was relayed last
        self._keep_bytes = keep_bytes
        self._kept: dict[tuple[bytes, int], bytes] = {}
        self._fetching: WeakValueDictionary[tuple[bytes, int], asyncio.Lock] = WeakValueDictionary()

    async def __call__(
        self, manifest: bytes, block: int, /, *, pin: bool = True, run: RunRead = copy_in_thread
    ) -> Block | None:
        """Return a verified block, or None if neither this node nor such a peer has it."""
        data = await self._local(manifest, block, pin=pin, run=run) or await self._from_shares(manifest, block)
        if data is None and self._driver.view.block_holders(manifest):
            version = await self._to_relay(manifest, block)
            if version is not None:
                return await self._fetch(manifest, block, version[1], pin=pin)
        return data

    async def fill(self, part: BlockPart) -> None:
        """Supply parts of a block from this node's share, or from the whole block if that is nearby."""
        await self._driver.peers.ranges.gather(part, ())
        if len(part.missing):
            name, block = part.manifest, part.number
            data = await self._local(name, block, pin=False) or await self._from_shares(name, block)
            if isinstance(data, bytes):
                part.add([(0, data)])

    async def _fetch(self, manifest: bytes, block: int, digests: bytes, *, pin: bool) -> bytes | None:
        """Download a block, once for all peers that ask for it at about the same time."""
        key = manifest, block
        async with self._fetching.setdefault(key, asyncio.Lock()):
            if key in self._kept:
                return self._kept[key]
            if data := (await self._driver.peers.blocks.fetch(manifest, [block], digests, pin=pin)).get(block):
                self._kept[key] = data
                asyncio.get_running_loop().call_later(_KEEP_S, self._kept.pop, key, None)
                if len(self._kept) * BLOCK_BYTES > self._keep_bytes:
                    del self._kept[next(iter(self._kept))]
            return data

    async def _from_shares(self, manifest: bytes, block: int) -> bytes | None:
        """Put a block together from the trainer nodes' shares."""
        if (version := await self._to_relay(manifest, block)) is None:
            return None
        size = int(block_table(version[0])[block, 2])
        part = BlockPart(manifest, block, [(0, size)])
        await self._driver.peers.ranges.gather(
            part, [peer.number for peer in self._driver.view.share_holders(manifest)]
        )
        data = bytes(part.read(0, size) or b"")
        return data if version[1].startswith(await asyncio.to_thread(digest, data), DIGEST_BYTES * block) else None

    async def _to_relay(self, manifest: bytes, block: int) -> tuple[Layout, bytes] | None:
        """Return a version's layout and digests if this node relays it. Only the head does, so requests cannot loop."""
        view, version = self._driver.view, self._driver.view.manifest(manifest)
        if version is None or version.stream not in self._replicas or not view.is_seeding(version.stream):
            return None
        name, layout, digests = self._last
        if name != manifest:
            patch, metadata = (
                self._driver.view.transition_to(version.stream, manifest),
                self._replicas[version.stream].metadata,
            )
            if patch is None or patch.parts[0].node != view.node:
                return None
            layout, digests = await metadata.layout_of(manifest), await metadata.digests_of(manifest)
        if layout is None or digests is None or block >= len(digests) // DIGEST_BYTES:
            return None
        self._last = manifest, layout, digests
        return layout, digests
