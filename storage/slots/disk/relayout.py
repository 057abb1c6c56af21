"""Convert a slot to a new layout, copy matching regions into it, and restore it from another slot."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import zip_longest
from pathlib import Path
from typing import Final

import numpy as np

from ....protocol.wire.layout import BLOCK_BYTES, File, Layout, match_regions
from ...checkpoint.mapped_files import MappedFiles, RegionTable
from ...errors import NoSpaceError, SlotDamagedError
from ...files import Files, exists, make_folders, named, read_at, remove_file, remove_tree, sync_folder, write_at
from ...parallel import for_each
from ...verify import ByteSource, FileSource
from .journal import WHOLE, Journal, Touched, undo_difference
from .state import FRESH_NAME

_PIECE_BYTES: Final = 16 * BLOCK_BYTES
_PAGE: Final = 4096

_Piece = tuple[Path, int, int, int, int]
"""A copy to make: target file, offset in the target, source file, offset in the source, and size."""


@dataclass(frozen=True, slots=True)
class RelayoutPlan:
    """How a directory of layout `old` becomes one of layout `new`.

    `kept` and `fresh` are file numbers in `new`: files that stay, and files to create. `removed` lists paths to delete.
    """

    old: Layout | None
    new: Layout
    kept: tuple[int, ...]
    fresh: tuple[int, ...]
    removed: tuple[str, ...]

    @property
    def is_empty(self) -> bool:
        """Whether nothing has to be done."""
        return not self.fresh and not self.removed

    @property
    def is_minor(self) -> bool:
        """Whether at least half of the new version's bytes stay in their files."""
        return 2 * sum(self.new.files[file].size for file in self.kept) >= self.new.size

    def space_bytes(self) -> int:
        """Return the disk space that the fresh files need, with each rounded up to whole pages."""
        return sum(-(-self.new.files[file].size // _PAGE) * _PAGE for file in self.fresh)


def plan(old: Layout | None, new: Layout, *, same_bytes: bool) -> RelayoutPlan:
    """Return the plan that converts a directory from layout `old`, or from empty if that is None, to `new`.

    With `same_bytes`, the directory holds the patch's base version, so a file is kept only if none of its regions has
    moved. Otherwise any file with the right path and size is kept, to be overwritten.
    """
    if old is None:
        return RelayoutPlan(None, new, (), tuple(range(len(new.files))), ())
    if old is new or old == new:
        return RelayoutPlan(old, new, tuple(range(len(new.files))), (), ())
    before = {file.path: number for number, file in enumerate(old.files)}
    kept: list[int] = []
    fresh: list[int] = []
    stays = _unmoved(old, new) if same_bytes else None
    for number, file in enumerate(new.files):
        was = before.get(file.path)
        if was is None:
            fresh.append(number)
        elif stays is None:
            (kept if old.files[was].size == file.size else fresh).append(number)
        else:
            (kept if number in stays else fresh).append(number)
    after = {file.path for file in new.files}
    removed = tuple(path for path in before if path not in after)
    return RelayoutPlan(old, new, tuple(kept), tuple(fresh), removed)


def _unmoved(old: Layout, new: Layout) -> set[int]:
    """Return the numbers of the files of `new` whose regions all match a region at the same place in `old`."""
    starts = np.cumsum([0] + [len(file.regions) for file in old.files])
    before = {file.path: number for number, file in enumerate(old.files)}
    match = match_regions(old, new)
    found, at = set(), 0
    for number, file in enumerate(new.files):
        end = at + len(file.regions)
        was = before.get(file.path)
        if was is not None and old.files[was].regions == file.regions:
            first = int(starts[was])
            if match[at:end] == list(range(first, first + len(file.regions))):
                found.add(number)
        at = end
    return found


def reshape(
    files: Files,
    directory: Path,
    plan: RelayoutPlan,
    source: ByteSource | None,
    journal: Journal,
    threads: int,
    *,
    overwrite_kept: bool,
    replacing: Callable[[Sequence[str]], None] | None = None,
) -> None:
    """Carry out a plan, filling regions that match one of `source` from there and leaving the others zero.

    With `overwrite_kept` the kept files are filled too. Nothing that exists is touched before all space is
    allocated. `replacing` is called with the paths that are about to be replaced or removed. Raises NoSpaceError.
    """
    fresh = directory / FRESH_NAME
    try:
        remove_tree(files, fresh)
        files.make_folder(fresh)
        for_each(lambda file: _allocate(files, fresh / str(file), plan.new.files[file].size), plan.fresh, threads)
    except (OSError, NoSpaceError):
        remove_tree(files, fresh)
        raise
    if source is not None:
        targets = {file: fresh / str(file) for file in plan.fresh}
        if overwrite_kept:
            journal.append([Touched(plan.new.files[file].path, 0, WHOLE) for file in plan.kept])
            targets |= {file: directory / plan.new.files[file].path for file in plan.kept}
        copy_regions(files, source, plan.new, targets, threads)
    if replacing is not None:
        replacing([*plan.removed, *(plan.new.files[file].path for file in plan.fresh)])
    _swap_in(files, directory, plan, journal)


def _swap_in(files: Files, directory: Path, plan: RelayoutPlan, journal: Journal) -> None:
    paths = [*plan.removed, *(plan.new.files[file].path for file in plan.fresh)]
    journal.append([Touched(path, 0, WHOLE) for path in paths])
    for path in plan.removed:
        remove_file(files, directory / path)
    # A folder's path may become a file's, so unneeded folders are removed before the new files are moved in.
    _remove_empty_folders(files, directory, plan)
    for file in plan.fresh:
        target = directory / plan.new.files[file].path
        make_folders(files, target.parent)
        files.rename(directory / FRESH_NAME / str(file), target)
    remove_tree(files, directory / FRESH_NAME)


def _remove_empty_folders(files: Files, directory: Path, plan: RelayoutPlan) -> None:
    needed = _folders_of(file.path for file in plan.new.files)
    gone = _folders_of(plan.removed) - needed
    for folder in sorted(gone, key=len, reverse=True):
        if exists(files, directory / folder):
            files.remove_folder(directory / folder)


def _folders_of(paths: Iterable[str]) -> set[str]:
    found: set[str] = set()
    for path in paths:
        parts = path.split("/")
        found.update("/".join(parts[:depth]) for depth in range(1, len(parts)))
    return found


def make_anew(files: Files, path: Path, size: int) -> None:
    """Replace `path` with a fully allocated file of `size` zero bytes. Raises NoSpaceError."""
    remove_file(files, path)
    make_folders(files, path.parent)
    _allocate(files, path, size)


def _allocate(files: Files, path: Path, size: int) -> None:
    with named(path):
        fd = files.open_write(path)
        try:
            files.truncate(fd, size)
            if size:
                files.allocate(fd, size)
        finally:
            files.close(fd)


def copy_regions(files: Files, source: ByteSource, new: Layout, targets: Mapping[int, Path], threads: int) -> None:
    """Fill files of layout `new` (number to path) with the regions of `source` that match theirs."""
    pieces = ((targets[piece[0]], *piece[1:]) for piece in matching_pieces(source.layout, new, targets))
    _copy_all(files, source, pieces, threads)


def _copy_all(files: Files, source: ByteSource, pieces: Iterable[_Piece], threads: int) -> None:
    """Copy pieces to different targets at the same time, because the kernel serializes the writes to one file."""
    by_target: defaultdict[Path, list[_Piece]] = defaultdict(list)
    for piece in pieces:
        by_target[piece[0]].append(piece)
    queues = sorted(by_target.values(), key=len, reverse=True)
    groups = (queues[at : at + threads] for at in range(0, len(queues), threads))
    in_turn = (piece for group in groups for turn in zip_longest(*group) for piece in turn if piece)
    for_each(lambda piece: _copy(files, source, *piece), in_turn, threads)


def _copy(files: Files, source: ByteSource, path: Path, offset: int, file: int, source_offset: int, size: int) -> None:
    """Copy within the kernel, which reports a page that it cannot read instead of showing zeros."""
    with named(path):
        fd = files.open_write(path)
        try:
            done, step = 0, size
            if isinstance(source, FileSource):
                step = BLOCK_BYTES
                with source.opened(file) as opened, suppress(OSError):  # the loop below copies the rest, or raises
                    done = files.copy(fd, offset, opened, source_offset, size)
            for at in range(done, size, step):
                write_at(files, fd, source.read(file, source_offset + at, min(step, size - at)).data, offset + at)
        finally:
            files.close(fd)


def matching_pieces(old: Layout, new: Layout, targets: Container[int]) -> Iterator[tuple[int, int, int, int, int]]:
    """Yield the copies that fill `targets` from `old`, as (new file, new offset, old file, old offset, size)."""
    table = old.derived(RegionTable)
    match = match_regions(old, new)
    at = 0
    for number, file in enumerate(new.files):
        first, at = at, at + len(file.regions)
        if number in targets:
            for offset, was, source_offset, size in _runs(file, match[first:at], table):
                for done in range(0, size, _PIECE_BYTES):
                    yield number, offset + done, was, source_offset + done, min(_PIECE_BYTES, size - done)


def _runs(file: File, match: Sequence[int], table: RegionTable) -> Iterator[tuple[int, int, int, int]]:
    offset = 0
    run: tuple[int, int, int, int] | None = None
    for region, was in zip(file.regions, match, strict=True):
        if was >= 0 and region.size:
            source, at = int(table.file[was]), int(table.offset[was])
            if run and run[1] == source and run[0] + run[3] == offset and run[2] + run[3] == at:
                run = (run[0], source, run[2], run[3] + region.size)
            else:
                if run:
                    yield run
                run = (offset, source, at, region.size)
        offset += region.size
    if run:
        yield run


def renew_inodes(files: Files, directory: Path, layout: Layout, numbers: Iterable[int], *, sync: bool = False) -> None:
    """Replace files with copies of themselves, so that later writes do not reach readers that still map them.

    It copies one file at a time, so it needs room for the largest. After a NoSpaceError, some may have been replaced.
    With `sync`, each copy is durable before it replaces its file.
    """
    fresh = directory / FRESH_NAME
    same = MappedFiles(directory, layout, files, writable=False)
    try:
        files.make_folder(fresh)
        for number in numbers:
            _allocate(files, fresh / "copy", layout.files[number].size)
            for piece in _cut(fresh / "copy", number, [(0, layout.files[number].size)]):
                _copy(files, same, *piece)
            if sync:
                with named(directory):
                    sync_folder(files, fresh / "copy")
            files.rename(fresh / "copy", directory / layout.files[number].path)
            same.close()  # frees the old inode
    finally:
        remove_tree(files, fresh)


def restore(files: Files, directory: Path, touched: Sequence[Touched], good: MappedFiles, threads: int) -> None:
    """Roll a directory back by copying the `touched` ranges from `good`, an intact copy of its previous version.

    Raises NoSpaceError or SlotDamagedError, after which the directory must be dropped.
    """
    whole = {each.path for each in touched if each.size == WHOLE}
    numbers = {file.path: number for number, file in enumerate(good.layout.files)}
    for path in whole - numbers.keys():
        remove_file(files, directory / path)
    stray = RelayoutPlan(None, good.layout, (), (), tuple(whole - numbers.keys()))
    _remove_empty_folders(files, directory, stray)
    pieces: list[_Piece] = []
    for path in whole & numbers.keys():
        number = numbers[path]
        size = good.layout.files[number].size
        make_anew(files, directory / path, size)
        pieces += _cut(directory / path, number, [(0, size)])
    ranges: defaultdict[str, list[tuple[int, int]]] = defaultdict(list)
    for each in touched:
        if each.path in numbers and each.path not in whole:
            ranges[each.path].append((each.offset, each.size))
    for path, spans in ranges.items():
        if files.stat(directory / path).st_size != good.layout.files[numbers[path]].size:
            raise SlotDamagedError(f"{directory / path} was truncated and cannot be restored")
        pieces += _cut(directory / path, numbers[path], _merged(spans))
    _copy_all(files, good, pieces, threads)


def _cut(path: Path, number: int, spans: Iterable[tuple[int, int]]) -> Iterator[_Piece]:
    for offset, size in spans:
        for at in range(offset, offset + size, _PIECE_BYTES):
            yield path, at, number, at, min(_PIECE_BYTES, offset + size - at)


def _merged(spans: Sequence[tuple[int, int]]) -> list[tuple[int, int]]:
    merged: list[tuple[int, int]] = []
    for offset, size in sorted(spans):
        if merged and offset <= sum(merged[-1]):
            start, length = merged[-1]
            merged[-1] = (start, max(length, offset + size - start))
        else:
            merged.append((offset, size))
    return merged


def undo(files: Files, directory: Path, touched: Sequence[Touched]) -> None:
    """Write the old bytes of an undo journal back, newest first."""
    for each in reversed(touched):
        path = directory / each.path
        fd = files.open_write(path)
        try:
            data = np.empty(each.size, np.uint8)
            read_at(files, fd, data.data, each.offset)
            undo_difference(data, each.undo)
            write_at(files, fd, data.data, each.offset)
        finally:
            files.close(fd)
