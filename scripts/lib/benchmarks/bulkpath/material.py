"""Generate the same benchmark chunks and key in every process."""

from __future__ import annotations

import numpy as np

from patchswarm.daemon.net.data.chunk_io import WAITING_BYTES
from patchswarm.protocol.wire.encryption import ChunkSealer
from patchswarm.protocol.wire.manifest import BlobRef, Opening, OpeningPart

IN_FLIGHT_BYTES = 64 * 1024 * 1024
"""More than the buffers of a connection hold."""


def window(size: int) -> int:
    """How many chunks a process has taken and not finished with; beyond it, it reads no more, as the daemon does."""
    return max(WAITING_BYTES // size, 2)


def later(size: int) -> int:
    """How many chunks later one may be written over: the next process has read it."""
    return IN_FLIGHT_BYTES // size


def distinct(size: int) -> int:
    """How many chunks are different; they go round, and none comes before it was removed."""
    return 2 * later(size) + 2 * window(size)


def contents(number: int, size: int) -> bytes:
    """Contents of chunk `number` before sealing."""
    return np.random.SFC64(number).random_raw(size // 8).tobytes()


def sealer() -> ChunkSealer:
    """Seals and opens the chunks."""
    layout = BlobRef(bytes(32), 1, bytes(32), ((bytes(32), 17),))
    return ChunkSealer(
        Opening("bench", 1, 1, b"", bytes(16), 1, (OpeningPart(bytes(32), bytes(32), 0, layout),), ()), 0
    )
