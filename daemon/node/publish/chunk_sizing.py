"""Size a patch's chunks from the expected size of the patch, and from whether links or CPUs are the limit."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from ....protocol.scheduler.relay_assignment import LEAST_SHARE, chunks_for
from ....protocol.swarm.patch_state import MAX_CHUNKS
from ....protocol.wire.layout import BLOCK_BYTES

MIN_CHUNK_BYTES: Final = 32 * 1024
MAX_CHUNK_BYTES: Final = 4 * 1024 * 1024
MIN_JOB_BYTES: Final = 4 * 1024 * 1024
MAX_JOB_BYTES: Final = 256 * 1024 * 1024
"""The most checkpoint bytes that one chunk covers on slow links. A chunk is the unit of parallelism at both ends."""

MAX_SNAPSHOT_BYTES: Final = MAX_CHUNKS * BLOCK_BYTES // 2
"""A snapshot of a large model has two chunks per block."""


_FEWEST_CHUNKS: Final = 8
_CHUNKS_PER_THREAD: Final = 4
_EXPECTED_CHUNK_BYTES: Final = MAX_CHUNK_BYTES * 5 // 8
"""Leaves room for a step that changes more than the last, without a second chunk per job."""


def few_chunks(patch_bytes: int, relays: Iterable[int], threads: int) -> int:
    """Return the fewest chunks that keep every thread and every relay busy, given the relay count of each site.

    This suits fast links, where a chunk's fixed cost under the GIL matters more than its time on the wire.
    """
    counts = list(relays)
    for_relays = min(LEAST_SHARE * sum(counts), chunks_for(counts))
    count = max(_FEWEST_CHUNKS, _CHUNKS_PER_THREAD * threads, for_relays, -(-patch_bytes // _EXPECTED_CHUNK_BYTES))
    return -(-count // threads) * threads


def plan_sizes(
    model_bytes: int, patch_share: float, chunks_wanted: int, *, incremental: bool, fast_links: bool = False
) -> tuple[int, int]:
    """Return `job_bytes` and `chunk_bytes` for `PatchEncoder`.

    `patch_share` is the expected size of the patch over `model_bytes`. One job of an incremental patch yields one
    chunk unless far more changed than expected. Records are then halved until they fit, so a limit of 1.5 times a
    snapshot's chunk size gives chunks of about that size. With `fast_links`, a chunk may cover any amount.
    """
    covered = model_bytes / chunks_wanted
    chunk = min(max(patch_share * covered, MIN_CHUNK_BYTES), MAX_CHUNK_BYTES)
    job = max(chunk / patch_share, MIN_JOB_BYTES)
    # Rounding down would add a job, for which all other threads would wait.
    job = -(-job // BLOCK_BYTES) * BLOCK_BYTES if fast_links else min(job, MAX_JOB_BYTES)
    return int(job), int(1.5 * covered if incremental else covered)
