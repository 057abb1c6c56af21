"""Pass blocks from one peer to another on the head of a sharded stream, which has no whole copy to read them from."""

from __future__ import annotations

from collections.abc import Mapping

from ...storage.verify import DIGEST_BYTES
from ..net.block_transfer import ReadBlock
from ..net.driver import SwarmDriver
from .replica import Replica


class BlockRelay:
    """Reads a block with `local`, or else from a peer that holds its version. Call it on the event loop."""

    def __init__(self, local: ReadBlock, replicas: Mapping[str, Replica], driver: SwarmDriver) -> None:
        self._local = local
        self._replicas = replicas
        self._driver = driver
        self._table = b"", b""  # the version that was relayed last, and its digest table

    async def __call__(self, manifest: bytes, block: int, /, *, pin: bool = True) -> bytes | None:
        """Return a verified block, or None if neither this node nor such a peer has it."""
        if (data := await self._local(manifest, block, pin=pin)) is not None:
            return data
        digests = await self._digests_to_relay(manifest)
        if digests is None or block >= len(digests) // DIGEST_BYTES:
            return None
        return (await self._driver.peers.blocks.fetch(manifest, [block], digests, pin=pin)).get(block)

    async def _digests_to_relay(self, manifest: bytes) -> bytes | None:
        """Return the digest table of a version that this node relays. Only the head does, so requests cannot circle."""
        swarm, version = self._driver.swarm, self._driver.view.manifest(manifest)
        if version is None or version.stream not in swarm.downloader.planner.seeding & self._replicas.keys():
            return None
        patch = self._driver.view.transition_to(version.stream, manifest)
        if patch is None or patch.parts[0].node != swarm.node or not swarm.blocks.holders(manifest):
            return None
        if self._table[0] != manifest:
            if (digests := await self._replicas[version.stream].metadata.digests_of(manifest)) is None:
                return None
            self._table = manifest, digests
        return self._table[1]
