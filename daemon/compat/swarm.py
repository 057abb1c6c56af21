"""Keep a released member of the swarm that it no longer uses itself."""

from __future__ import annotations

from typing import Any


class InventoryMembers:
    """Released members of `ChunkInventory`."""

    def attempts_of(self: Any, name: bytes) -> list[bytes]:
        """Return the publish IDs of the patches that contain a chunk. Patches can share metadata chunks."""
        return [patch.attempt for patch, _ in self._chunk_map.get(name)]
