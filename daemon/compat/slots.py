"""Keep released names for slots and replicas that the daemon no longer uses."""

from __future__ import annotations

from typing import Final

import numpy as np
import zstandard

from ...storage.checkpoint.mapped_files import Bytes

# These limits have no effect.
PROOF_BYTES: Final = 32 << 20
PROOF_WAIT_S: Final = 10.0
THREADS: Final = 4


def difference(old: Bytes, new: Bytes) -> bytes:
    """Encode old bytes as the first release did: zstd of a u32 count, u32 gaps, and the bytes."""
    where = np.flatnonzero(old != new)
    gaps = np.diff(where, prepend=0).astype("<u4")
    raw = len(where).to_bytes(4, "little") + gaps.tobytes() + old[where].tobytes()
    return zstandard.ZstdCompressor(level=1).compress(raw)
