"""Select the entries that exceed a count, size or age limit. The daemon's `replica.upkeep` deletes their chunks.

Pinned entries are never selected, but count towards the limits.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass

from .chunk_store import ChunkStore
from .errors import StorageError


@dataclass(frozen=True, slots=True)
class RetentionLimits:
    """The limits on what is retained. None means no limit of that kind."""

    count: int | None = None
    size_bytes: int | None = None
    age_s: float | None = None

    def __post_init__(self) -> None:
        for limit in (self.count, self.size_bytes, self.age_s):
            if limit is not None and limit < 0:
                raise StorageError(f"a retention limit of {limit} is below zero")


@dataclass(frozen=True, slots=True)
class Kept:
    """One retained entry, such as a patch with its chunks. `made_at` is in Unix seconds."""

    key: bytes
    order: tuple[int, int]
    size_bytes: int
    made_at: float


def surplus(kept: Iterable[Kept], limits: RetentionLimits, pinned: Collection[bytes], now: float) -> list[Kept]:
    """Return the unpinned entries to delete so that the rest fits `limits`, oldest first."""
    order = sorted(kept, key=lambda each: (each.order, each.made_at, each.key))
    count, size = len(order), sum(each.size_bytes for each in order)
    gone = []
    for each in order:
        too_many = limits.count is not None and count > limits.count
        too_large = limits.size_bytes is not None and size > limits.size_bytes
        too_old = limits.age_s is not None and now - each.made_at > limits.age_s
        if each.key not in pinned and (too_many or too_large or too_old):
            gone.append(each)
            count -= 1
            size -= each.size_bytes
    return gone


def sweep(store: ChunkStore, wanted: Callable[[bytes], bool]) -> int:
    """Remove every chunk that is not wanted, as after a crash between two deletions, and return the bytes freed.

    It is safe to interrupt at any point.
    """
    freed = 0
    for name in store.names():
        if not wanted(name):
            freed += store.size(name)
            store.remove(name)
    return freed
