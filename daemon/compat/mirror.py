"""Keep the class with which an earlier head waited for the uploads of trainer nodes."""

from __future__ import annotations

import time
from typing import Final

from ...protocol.ids import short
from ...protocol.wire.manifest import MirrorRecord, Transition
from ...protocol.wire.mirror_index import chunk_path
from ..node.mirror.bucket import Bucket
from ..node.mirror.parts import part_chunks, sharded_patches
from ..node.net.driver import SwarmDriver

STALLED_S: Final = 30.0


class RemoteParts:
    """Tracks which of the other nodes' parts have reached the mirror."""

    def __init__(self, bucket: Bucket, fleet: SwarmDriver) -> None:
        self._bucket = bucket
        self._driver = fleet
        self._states = fleet.view.patches
        self._arrived: set[bytes] = set()
        self._awaited: dict[str, dict[tuple[bytes, bytes], float]] = {}  # stream -> (node, chunk) -> since when

    def patches(self, stream: str, *, arrived: bool) -> list[Transition]:
        """Return the patches of which the head has only its part, and whose other parts have `arrived` or have not."""
        return [
            patch
            for patch in sharded_patches(self._driver.view, stream)
            if (missing := self._states[patch.attempt].missing_data()) and not missing % (1 << patch.parts[0].count)
            if (patch.attempt in self._arrived) == arrived
        ]

    async def check(self, record: MirrorRecord, sizes: dict[bytes, int]) -> None:
        """Look for awaited chunks, and add them to `sizes`, the mirror's known contents. Raises BucketError."""
        self._arrived &= self._states.keys()
        due = {
            patch.attempt: [
                (p.node, *chunk) for p in patch.parts[1:] for chunk in part_chunks(self._driver.view, patch, p)
            ]
            for patch in self.patches(record.stream, arrived=False)
        }
        before, awaited = self._awaited.get(record.stream, {}), {}
        for attempt, chunks in due.items():
            for node, name, size in chunks:
                if sizes.get(name) != size and await self._bucket.size(chunk_path(record, name)) != size:
                    awaited[node, name] = before.get((node, name), time.monotonic())
                    break
                sizes[name] = size
            else:
                self._arrived.add(attempt)
        self._awaited[record.stream] = awaited

    def problems(self) -> list[str]:
        """Name the trainer nodes whose uploads have stalled."""
        return [
            f"stream {stream} is not mirrored: trainer node {short(node)} has not uploaded its part"
            for stream, awaited in self._awaited.items()
            for node in {node for (node, _), since_s in awaited.items() if time.monotonic() - since_s > STALLED_S}
        ]
