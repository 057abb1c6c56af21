"""Reread chunks at a limited rate to find silent corruption. A damaged chunk is deleted."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from .chunk_store import ChunkStore
from .errors import ChunkMissingError


@dataclass(slots=True)
class ChunkScrub:
    """What a scrub read, and what it found."""

    read_bytes: int = 0
    damaged_chunks: list[bytes] = field(default_factory=list)
    """Names of chunks that were damaged; they are not offered any more."""


def scrub_chunks(store: ChunkStore, pace: Callable[[int], bool], report: ChunkScrub) -> None:
    """Hash every chunk.

    `pace(size_bytes)` is called after each to limit the rate, and ends the scrub by returning False.
    """
    for name in store.names():
        try:
            size = store.size(name)
        except ChunkMissingError:
            continue
        if not store.check(name) and not store.has(name):
            report.damaged_chunks.append(name)
        report.read_bytes += size
        if not pace(size):
            return
