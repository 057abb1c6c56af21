"""Collect the batches of the parent version that a share lacks.

They wait beside the share's own files until all trainer nodes have theirs, because other nodes may be reading those.
Only a disk without room for both loses old batches earlier.
"""

from __future__ import annotations

import shutil
import threading
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final

import numpy as np

from ...protocol.sharding.block_hashes import BlockHasher, PartialHashes
from ...protocol.wire.layout import BLOCK_BYTES, Layout, match_regions
from ..cgroup import free_memory_bytes
from ..checkpoint.mapped_files import Bytes
from ..files import Files
from ..parallel import for_each
from ..patch.replay import Extent, Replay
from .baseline import Baseline
from .batches import PlacedBatch
from .encoder import SlotParent
from .pieces import ExtentIndex, ShareReader, checksum, file_positions, read_batch

_SPARE_BYTES: Final = 1 << 30
"""The disk space that stays free. On a small disk it is a twentieth of the disk."""

_SPARE_MEMORY_BYTES: Final = 8 << 30
"""The memory that stays free if the folder is on tmpfs. A tmpfs's size does not show what the trainer has left."""


class ParentPlaces:
    """Finds the batches of `layout` in the files of its parent."""

    def __init__(self, parent: Layout, layout: Layout) -> None:
        self.layout = parent
        self.files = parent.derived(file_positions)
        placed = [(each.file, each.offset) for each in parent.placed()]
        self._regions = {new: placed[old] for new, old in enumerate(match_regions(parent, layout)) if old >= 0}

    def has(self, batch: PlacedBatch) -> bool:
        """Return whether the parent has all regions of a batch."""
        return batch.extents.keys() <= self._regions.keys()

    def ranges(self, batch: PlacedBatch) -> Iterator[tuple[int, int, int, int]]:
        """Yield each extent's file, its offsets in that file and in the batch, and its size."""
        for region, extent in batch.extents.items():
            file, start = self._regions[region]
            yield file, start + extent.offset, extent.at, extent.size

    def blocks(self, batch: PlacedBatch) -> set[int]:
        """Return the numbers of the blocks that a batch touches. No extent is longer than a block."""
        ends = (self.files[file] + offset + at for file, offset, _, size in self.ranges(batch) for at in (0, size - 1))
        return {position // BLOCK_BYTES for position in ends}


class Window:
    """Some batches in memory, which are filled with ranges of the parent's files. Threads may write at once."""

    def __init__(self, places: ParentPlaces, batches: Sequence[PlacedBatch]) -> None:
        self.batches = batches
        self.data: dict[str, Bytes] = {batch.key: np.zeros(batch.size, np.uint8) for batch in batches}
        self._files = places.files
        ranges = sorted((*each, number) for number, batch in enumerate(batches) for each in places.ranges(batch))
        self.extents: list[Extent] = [(file, offset, size) for file, offset, _, size, _ in ranges]
        rows = [(self._files[file] + offset, size, number, at) for file, offset, at, size, number in ranges]
        self._index = ExtentIndex(list(self.data), np.array(rows, np.int64))

    def write(self, file: int, offset: int, data: memoryview) -> None:
        """Copy a range into the batches that have a part of it."""
        for start, size, key, at in self._index.within(self._files[file] + offset, len(data)):
            self.data[key][at : at + size] = data[start : start + size]

    def write_block(self, number: int, data: memoryview) -> None:
        """Call `write` for a block."""
        self.write(0, number * BLOCK_BYTES, data)

    def drop(self, extents: Iterable[Extent] = (), blocks: Iterable[int] = ()) -> None:
        """Give up the batches that need one of these extents or blocks, after the last write."""
        for file, offset, size in (*extents, *((0, number * BLOCK_BYTES, BLOCK_BYTES) for number in blocks)):
            for _, _, key, _ in self._index.within(self._files[file] + offset, size):
                self.data.pop(key, None)

    def replay(self, replay: Replay, source: ShareReader) -> None:
        """Fill the batches from a share of the version at which `replay` starts, and drop those that need more."""
        files = replay.start.derived(file_positions)
        made = replay.make(self.extents, lambda file, offset, size: source.read(files[file] + offset, size))
        for (file, offset, _), data in zip(self.extents, made, strict=True):
            if data is not None:
                self.write(file, offset, data.data)
        self.drop(extent for extent, data in zip(self.extents, made, strict=True) if data is None)


class ParentDraft:
    """The parent's bytes of a node's `batches`, while they are being completed. Every method blocks."""

    def __init__(
        self,
        baseline: Baseline,
        slot: SlotParent | None,
        places: ParentPlaces,
        batches: Sequence[PlacedBatch],
        threads: int,
    ) -> None:
        self.places = places
        self._baseline = baseline
        self._slot = slot
        self._threads = threads
        self._batches = [batch for batch in batches if places.has(batch)]
        self.made: dict[str, bytes] = {}
        """The checksums of the batches that have been made, by key."""
        self.unverified: dict[str, PlacedBatch] = {}
        """The batches in `made` that have yet to be compared with the signed digests."""
        self._weights: dict[str, bytes] = {}
        self._made_folder, self._weights_folder = baseline.scratch / "made", baseline.scratch / "weights"
        self._unowned = list(baseline.committed.checksums.keys() - {batch.key for batch in batches})
        self._replaced: list[str] = []
        self._lock = threading.Lock()
        self._memory_bytes = Files().memory_bytes() if Files().is_in_memory(baseline.scratch.parent) else 0

    def missing(self) -> list[PlacedBatch]:
        """Return the batches that exist in the parent, but not here."""
        lacking = (each for each in self._batches if not (self._baseline.has(each.key) or each.key in self.made))
        return [] if self._slot else list(lacking)

    def windows(self, batches: Iterable[PlacedBatch], count: int) -> Iterator[Window]:
        """Yield the batches in the order of the parent's files, `count` at a time."""
        ordered = sorted(batches, key=lambda batch: next(self.places.ranges(batch)))
        return (Window(self.places, ordered[at : at + count]) for at in range(0, len(ordered), count))

    def keep(self, window: Window, *, is_verified: bool) -> None:
        """Store the batches that a window has not dropped. Raises NoSpaceError."""

        def keep(batch: PlacedBatch) -> None:
            data = window.data[batch.key]
            self._make_room(batch)
            self._baseline.write_scratch(self._made_folder / batch.key, data)
            self.made[batch.key] = checksum(data)
            if not is_verified:
                self.unverified[batch.key] = batch

        for_each(keep, (batch for batch in window.batches if batch.key in window.data), self._threads)

    def keep_weights(self, batch: PlacedBatch, data: Bytes) -> None:
        """Store a batch of the trainer's current weights, if the share lacks it and there is room. Thread-safe."""
        if not (self._slot or self._baseline.has(batch.key) or batch.key in self.made) and self._has_room(batch):
            self._baseline.write_scratch(self._weights_folder / batch.key, data)
            self._weights[batch.key] = checksum(data)

    def weights(self, index: ExtentIndex) -> ShareReader:
        """Return a reader of the batches from `keep_weights`, whose positions `index` gives."""
        return ShareReader(self._weights_folder, self._weights, index)

    def drop_weights(self) -> None:
        """Delete the stored weights."""
        shutil.rmtree(self._weights_folder, ignore_errors=True)

    def hashes(self) -> PartialHashes:
        """Hash all that this node has of its batches, as a part of the parent's files."""
        hasher, found = BlockHasher([file.size for file in self.places.layout.files]), []

        def add(batch: PlacedBatch) -> None:
            if batch.key in self.made:
                data = self._read(batch.key, self.made)
            else:
                data = self._slot.read(batch) if self._slot else self._baseline.open(batch.key, batch.size)
            if data is not None:
                found.append(hasher.hash(data, self.places.ranges(batch)))

        for_each(add, self._batches, self._threads)
        return hasher.merge(found)

    def judge(self, wrong: Collection[int]) -> dict[str, bytes]:
        """Reject the unverified batches that touch a `wrong` block, and return their checksums. Accept the others."""
        doubted = [key for key, batch in self.unverified.items() if any(n in wrong for n in self.places.blocks(batch))]
        self.unverified = {}
        return {key: self.made.pop(key) for key in doubted}

    def blocks_needed(self, window: Window, doubted: dict[str, bytes], wrong: set[int]) -> list[int]:
        """Load the batches that `judge` rejected into the window, and return the blocks that it still needs."""
        needed: set[int] = set()
        for batch in window.batches:
            if (data := self._read(batch.key, doubted)) is None:
                needed |= self.places.blocks(batch)
            else:
                window.data[batch.key][:] = data
                needed |= self.places.blocks(batch) & wrong
        return sorted(needed)

    def install(self, attempt: bytes, index: ExtentIndex) -> None:
        """Move the verified batches into the share, which then holds the version with this publish ID."""
        verified = {key: each for key, each in self.made.items() if key not in self.unverified}
        self._baseline.adopt(attempt, self._made_folder, verified, index)

    def _read(self, key: str, checksums: dict[str, bytes]) -> Bytes | None:
        data = read_batch(self._made_folder, checksums, key)
        return None if data is None else np.frombuffer(data, np.uint8)

    def _has_room(self, batch: PlacedBatch) -> bool:
        disk = shutil.disk_usage(self._baseline.scratch.parent)
        room = disk.free - min(_SPARE_BYTES, disk.total // 20)
        if self._memory_bytes and (free := free_memory_bytes()) is not None:
            room = min(room, free - min(_SPARE_MEMORY_BYTES, self._memory_bytes // 20))
        return room >= self._threads * batch.size

    def _make_room(self, batch: PlacedBatch) -> None:
        """Free space for a batch. Delete the sources of finished batches first, then batches of other nodes."""
        with self._lock:
            self._replaced.append(batch.key)
            while (keys := self._replaced or self._unowned) and not self._has_room(batch):
                self._baseline.drop(key := keys.pop(0))
                (self._weights_folder / key).unlink(missing_ok=True)
