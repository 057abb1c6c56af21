"""Apply patches to files that have another layout than the patches lead to.

A patch names regions by their numbers in its own layout. A side file that grows, a longer header or another split
changes those numbers and the regions' places, but not the tensors' bytes.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.decode.apply import Views
from ...protocol.codec.decode.batches import Batch
from ...protocol.dtypes import BITS
from ...protocol.errors import CodecError
from ...protocol.wire.layout import BLOCK_BYTES, KeyedRegion, Layout, Region, Role, match_regions
from ..checkpoint.mapped_files import Bytes, MappedFiles, RegionTable
from ..files import Files, named
from ..memory_map import map_array
from ..verify import ByteSource
from .spans import Consecutive, Numbers


class Lineage:
    """Follows the regions of `start` through other layouts.

    A region keeps its ID for as long as each layout has a matching region.

    The IDs of the first regions are their numbers. A region is *dropped* if the last layout has none with its ID.
    """

    def __init__(self, start: Layout) -> None:
        self.layouts = [start]
        self._is_distinct: bool | None = None  # whether the last layout's tensors have distinct names, if that is known
        self.kinds_and_sizes = start.derived(_kinds_and_sizes)
        """Each region's (kind, size), indexed by ID."""
        self.ids = [Consecutive(np.arange(len(self.kinds_and_sizes)))]
        """For each layout, the IDs of its regions, indexed by region number."""

    @property
    def sizes(self) -> Numbers:
        """Each region's size, indexed by ID."""
        return self.kinds_and_sizes[:, 1]

    def add(self, layout: Layout, max_dropped_bytes: int | None = None, *, backward: bool = False) -> bool:
        """Advance to `layout`, which is the parent of the last layout if `backward` is set.

        If several regions match the same region, the first inherits its ID. With `max_dropped_bytes`, this returns
        False instead if there are such regions, or if more bytes would be dropped.
        """
        ids, last = self.ids[-1], self.layouts[-1]
        if layout.root() != last.root():
            partners = self._match(layout, last) if backward else self._match(last, layout)
            olds, news = np.unique(partners, return_index=True)
            olds, news, firsts = olds[olds >= 0], news[olds >= 0], _first_regions(layout)
            numbers = np.full(firsts[-1], -1)
            numbers[olds if backward else news] = ids[news if backward else olds]
            unmatched = np.flatnonzero(numbers < 0)
            files = firsts.searchsorted(unmatched, "right") - 1
            places = np.column_stack((files, unmatched - firsts[files])).tolist()
            rows = np.concatenate((self.kinds_and_sizes, _rows_of(layout.files[f].regions[n] for f, n in places)))
            is_shared = len(olds) < np.count_nonzero(partners >= 0)
            if max_dropped_bytes is not None and (is_shared or rows[:, 1].sum() - layout.size > max_dropped_bytes):
                return False
            numbers[numbers < 0] = np.arange(len(self.sizes), len(rows))
            ids, self.kinds_and_sizes = Consecutive(numbers), rows
        self.layouts.append(layout)
        self.ids.append(ids)
        return True

    def _match(self, old: Layout, new: Layout) -> Numbers:
        """Return `match_regions`, one of whose layouts is the last. Only side files that differ cost Python work."""
        kept = {id(file) for file in old.files} & {id(file) for file in new.files}  # decoded layouts share their files
        others = [Layout(tuple(file for file in each.files if id(file) not in kept)) for each in (old, new)]
        if not kept or any(_is_named(region) for each in others for file in each.files for region in file.regions):
            self._is_distinct = None
        elif self._is_distinct is None:
            self._is_distinct = self.layouts[-1].derived(_has_distinct_names)
        if not self._is_distinct:
            return np.array(match_regions(old, new), np.int64)
        was_kept, is_kept = (
            np.repeat([id(file) in kept for file in each.files], np.diff(_first_regions(each))) for each in (old, new)
        )
        partners = np.empty(len(is_kept), np.int64)
        partners[is_kept] = np.flatnonzero(was_kept)  # files are sorted by path
        partners[~is_kept] = np.append(np.flatnonzero(~was_kept), -1)[match_regions(*others)]
        return partners


def _is_named(region: Region) -> bool:
    """Whether a region can match a region in another file."""
    return region.role is Role.TENSOR or isinstance(region, KeyedRegion)


def _has_distinct_names(layout: Layout) -> bool:
    names = [
        (region.name, region.key if isinstance(region, KeyedRegion) else "")
        for file in layout.files
        for region in file.regions
        if _is_named(region)
    ]
    return len(set(names)) == len(names)


def _first_regions(layout: Layout) -> Numbers:
    """Return the number of each file's first region, and then the number of all."""
    return np.cumsum([0, *(len(file.regions) for file in layout.files)], dtype=np.int64)


def _kinds_and_sizes(layout: Layout) -> Numbers:
    return _rows_of(region for file in layout.files for region in file.regions)


def _rows_of(regions: Iterable[Region]) -> Numbers:
    return np.fromiter((value for region in regions for value in (region.kind, region.size)), np.int64).reshape(-1, 2)


class Dropped:
    """The regions that a lineage drops, in an unlinked file in `folder`. `start` has its first layout's bytes.

    They are patched like the others, because one record and its checksum can cover regions of both sorts.
    Raises NoSpaceError.
    """

    def __init__(self, lineage: Lineage, start: ByteSource, folder: Path) -> None:
        self.places = np.full(len(lineage.sizes), -1)
        """By region ID: its number in the last layout or, if dropped, the bitwise complement of its number here."""
        self.places[lineage.ids[-1].whole()] = np.arange(len(lineage.ids[-1]))
        ids = np.flatnonzero(self.places < 0)
        self.places[ids] = ~np.arange(len(ids))
        self._sizes = lineage.sizes[ids]
        self._starts = np.cumsum(self._sizes) - self._sizes
        self._data: Bytes = np.empty(0, np.uint8)
        if size_bytes := int(self._sizes.sum()):
            with named(folder), tempfile.TemporaryFile(dir=folder) as file:
                file.truncate(size_bytes)
                Files().allocate(file.fileno(), size_bytes)
                self._data = map_array(file.fileno(), size_bytes, writable=True)
        table = lineage.layouts[0].derived(RegionTable)
        for number, region in enumerate(ids[ids < len(table.size)].tolist()):
            for at in range(0, table.size[region], BLOCK_BYTES):
                size = min(BLOCK_BYTES, int(table.size[region]) - at)
                self.resolve(number, at, size)[:] = start.read(*table.place(region, at, size), size)

    def resolve(self, number: int, offset: int, size: int) -> Bytes:
        """Return a range of one region, for writing. Raises CodecError if it lies outside."""
        if offset + size > self._sizes[number]:
            raise CodecError(f"bytes {offset} to {offset + size} are outside a region of {self._sizes[number]} bytes")
        return self._data[self._starts[number] + offset :][:size]


class Renumbered:
    """The decoder's `Memory` for a patch whose region `n` is region `numbers[n]` of `files`.

    With `dropped`, the `numbers` are the IDs of its lineage. Without it, -1 stands for a region that has no old bytes.
    """

    def __init__(self, files: MappedFiles, numbers: Numbers | Consecutive, dropped: Dropped | None = None) -> None:
        self._files = files
        self._numbers = numbers
        self._dropped = dropped

    def translate(self, segments: Numbers) -> Numbers:
        """Renumber (region, offset, size) rows for `files`. A region that they lack becomes negative.

        Raises CodecError.
        """
        if (highest := segments[:, 0].max(initial=-1)) >= len(self._numbers):
            raise CodecError(f"region {highest} is not in the layout of {len(self._numbers)} regions")
        numbers = self._numbers[segments[:, 0]]
        return np.column_stack((numbers if self._dropped is None else self._dropped.places[numbers], segments[:, 1:]))

    def resolve(self, region: int, offset: int, size: int, /) -> Bytes:
        """Return a view of one range."""
        return self._resolve(*self.translate(np.array([(region, offset, size)]))[0].tolist())

    def addresses(self, segments: Numbers, /) -> tuple[Numbers, object]:
        """Return the address of each row, and an object that keeps this memory alive."""
        own = self.translate(segments)
        return (Views(self._resolve, writable=False) if (own[:, 0] < 0).any() else self._files).addresses(own)

    def divide(self, batch: Batch) -> Batch:
        """Write a batch's changes to the dropped regions, and return the others with the files' numbers."""
        batch = replace(batch, segments=self.translate(batch.segments))
        if not (is_dropped := batch.segments[:, 0] < 0).any():
            return batch
        _only(batch, is_dropped).write(Views(self._resolve))
        return _only(batch, ~is_dropped)

    def _resolve(self, number: int, offset: int, size: int) -> Bytes:
        if number < 0 and self._dropped is not None:
            return self._dropped.resolve(~number, offset, size)
        return self._files.resolve(number, offset, size)


def _only(batch: Batch, chosen: NDArray[np.bool_]) -> Batch:
    """Return the changes of some segments."""
    segments, counts = batch.segments[chosen], batch.segments[:, 2] * 8 // BITS[batch.kind]
    if batch.positions is None or batch.old is None:
        return replace(batch, segments=segments, new=batch.new[chosen.repeat(counts)])
    owners = np.searchsorted(np.cumsum(counts), batch.positions, "right")
    positions, own = (batch.positions - np.cumsum(counts * ~chosen)[owners]).astype(np.uint32), chosen[owners]
    return replace(batch, segments=segments, positions=positions[own], old=batch.old[own], new=batch.new[own])
