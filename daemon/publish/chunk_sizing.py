"""Size a patch's chunks from the expected size of the patch. The number of threads plays no part."""

from __future__ import annotations

from typing import Final

from ...protocol.swarm.patch_state import MAX_CHUNKS
from ...protocol.wire.layout import BLOCK_BYTES

MIN_CHUNK_BYTES: Final = 32 * 1024
MAX_CHUNK_BYTES: Final = 4 * 1024 * 1024
MIN_JOB_BYTES: Final = 4 * 1024 * 1024
MAX_JOB_BYTES: Final = 256 * 1024 * 1024
"""The most checkpoint bytes that one chunk covers. A chunk is the unit of parallelism for encoder and decoder."""

MAX_SNAPSHOT_BYTES: Final = MAX_CHUNKS * BLOCK_BYTES // 2
"""A snapshot of a large model has two chunks per block."""


def plan_sizes(model_bytes: int, patch_share: float, chunks_wanted: int, *, incremental: bool) -> tuple[int, int]:
    """Return `job_bytes` and `chunk_bytes` for `PatchEncoder`.

    `patch_share` is the expected size of the patch over `model_bytes`. One job of an incremental patch yields one
    chunk unless far more changed than expected. Records are then halved until they fit, so a limit of 1.5 times a
    snapshot's chunk size gives chunks of about that size.
    """
    covered = model_bytes / chunks_wanted
    chunk = min(max(patch_share * covered, MIN_CHUNK_BYTES), MAX_CHUNK_BYTES)
    job = min(max(chunk / patch_share, MIN_JOB_BYTES), MAX_JOB_BYTES)
    return int(job), int(1.5 * covered if incremental else covered)
