"""Assemble a checkpoint from blocks while newer versions keep arriving.

The files have the layout of one version, the target. When the target changes, the blocks on disk stay as they are,
and the version of each is tracked. The caller patches them forward to the new target instead of fetching them again.

Only the versions' manifest digests are saved. After a restart or a crash, hashing tells which blocks are here.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate
from pathlib import Path
from typing import Final

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.kernels.memory import address_of
from ...protocol.ids import digest
from ...protocol.wire.layout import BLOCK_BYTES, Layout
from .. import lookup
from ..block_table import block_runs, block_table
from ..checkpoint.mapped_files import MappedFiles
from ..errors import NoSpaceError
from ..files import Files, make_folders, read_at, remove_file, remove_tree
from ..memory_map import prefault
from ..parallel import for_each
from ..verify import DIGEST_BYTES, hash_blocks
from .disk.page_cache import write_back
from .disk.relayout import make_anew

DIRECTORY_NAME: Final = ".join"
_MANIFEST_NAME: Final = ".patchswarm-manifest"
_NEW_NAME: Final = ".patchswarm-new"
_MOST_ASIDE: Final = 128
"""The most overwritten blocks that are kept in memory."""


class PartialCopy:
    """The files of one version under `directory`, of which only some blocks are present. All methods block.

    `read` and the writes may run in several threads at once, and `block` at any time. The other methods run alone. They
    raise StorageError or OSError, after which `close` and `open` recover what is intact.
    """

    def __init__(self, directory: Path, threads: int) -> None:
        self.directory = directory
        self.manifest = b""
        self.digests = b""
        self._threads = threads
        self._files = Files()
        self._mapped = MappedFiles(directory, Layout(()), self._files, writable=True)
        self._blocks: list[tuple[int, int, int]] = []
        self._versions: dict[bytes, tuple[int, Layout]] = {}  # each with the number that stands for it in `_held`
        self._held = np.zeros(0, np.int64)  # each block's version
        self._hashes = np.zeros((0, DIGEST_BYTES), np.uint8)  # each block's digest, where it is known
        self._present = np.zeros(0, bool)  # whether a block matches the target, or can be patched to match it
        self._aside: dict[int, bytes | memoryview] = {}
        self._matches: dict[bytes, NDArray[np.bool_]] = {}  # by version; an unchanged block matches several

    def __contains__(self, manifest: bytes) -> bool:
        return manifest in self._versions

    @property
    def layout(self) -> Layout:
        """The layout of the target."""
        return self._mapped.layout

    @property
    def present(self) -> int:
        """The number of blocks that are here, at any version."""
        return int(np.count_nonzero(self._present))

    @property
    def present_bytes(self) -> int:
        """The size of the blocks that are here, estimated from their number."""
        return self.layout.size * self.present // max(len(self._blocks), 1)

    def missing(self, limit: int) -> list[int]:
        """Return the numbers of `limit` missing blocks, beginning with `missing_files`."""
        others = np.flatnonzero(~self._present & ~self.layout.derived(_is_whole_file))
        return [*self.missing_files(), *others[:limit].tolist()][:limit]

    def missing_files(self) -> list[int]:
        """Return the missing blocks that are whole files. They are urgent, since patches replace such files."""
        return [*np.flatnonzero(~self._present & self.layout.derived(_is_whole_file)).tolist()]

    def matching(self) -> NDArray[np.bool_]:
        """Return whether each block is here at the target version."""
        return self._matches[self.manifest] & self._present

    def versions(self) -> set[bytes]:
        """Return the versions of the blocks that are here."""
        numbers = np.unique(self._held[self._present])
        return {name for name, (number, _) in self._versions.items() if number in numbers}

    def held_at(self, manifest: bytes, among: list[int] | None = None) -> list[int]:
        """Return the numbers of the blocks that are here at one version."""
        blocks = np.arange(len(self._blocks)) if among is None else np.array(among, np.int64)
        return [
            int(each) for each in blocks[self._present[blocks] & (self._held[blocks] == self._versions[manifest][0])]
        ]

    def saved_versions(self) -> list[bytes]:
        """Return the versions of the blocks that an earlier attempt left. The last was its target."""
        try:
            saved = (self.directory / _MANIFEST_NAME).read_bytes()
        except FileNotFoundError:
            return []
        return [saved[at : at + DIGEST_BYTES] for at in range(0, len(saved), DIGEST_BYTES)]

    def open(self, manifest: bytes, layout: Layout, digests: bytes) -> None:
        """Make a version the target, and allocate its files. The files that keep their size keep their blocks."""
        earlier = self.versions() if self._versions else set(self.saved_versions())
        if not self._versions or layout != self.layout:
            before, arrays = self.layout, (self._held, self._hashes, self._present)
            reused = self._allocate(layout)
            if self._versions:
                old, new = _same_blocks(before, layout)
                self._held[new], self._hashes[new], self._present[new] = (each[old] for each in arrays)
                blocks = np.arange(len(self._blocks))
                self._matches = {name: np.isin(blocks, new[each[old]]) for name, each in self._matches.items()}
            else:
                self._hash(np.flatnonzero(np.isin(block_table(layout)[:, 0], reused)))
        self.manifest, self.digests = manifest, digests
        self.recognize(manifest, layout, digests)
        (self.directory / _NEW_NAME).write_bytes(b"".join([*sorted(earlier - {manifest}), manifest]))
        self._files.rename(self.directory / _NEW_NAME, self.directory / _MANIFEST_NAME)

    def recognize(self, manifest: bytes, layout: Layout, digests: bytes) -> None:
        """Find the blocks on disk that match a version's digests. One that also matches the target is counted there."""
        number, _ = self._versions.setdefault(manifest, (len(self._versions), layout))
        theirs, own = _same_blocks(layout, self.layout)
        found = own[(self._hashes[own] == _table(digests)[theirs]).all(axis=1)]
        self._matches[manifest] = np.isin(np.arange(len(self._blocks)), found)
        found = found if manifest == self.manifest else found[~self._present[found]]
        self._held[found], self._present[found] = number, True

    def write(self, block: int, data: bytes | bytearray | memoryview) -> None:
        """Store a block that the caller has verified."""
        self.write_all({block: data})

    def write_all(self, blocks: Mapping[int, bytes | bytearray | memoryview]) -> None:
        """Store verified blocks by their numbers. Those that follow each other in a file cost about as much as one."""
        for run, (file, offset, size) in block_runs(self.layout, blocks):
            prefault(address_of(self._mapped.view(file, offset, size)), size)  # `view` also checks the file
            data = [np.frombuffer(blocks[block], np.uint8) for block in range(run.start, run.stop)]
            np.concatenate(data, out=self._mapped.writable(file)[offset : offset + size])
            self._hashes[run], self._held[run] = _table(self.digests)[run], self._versions[self.manifest][0]
            self._present[run] = self._matches[self.manifest][run] = True

    def give_up(self, blocks: Iterable[int]) -> None:
        """Count blocks of earlier versions as missing. They can still be read until they are overwritten."""
        self._present[list(blocks)] = False

    def locate(self, manifest: bytes, file: int, offset: int) -> int | None:
        """Return the number of the local block that was filled with this byte of `manifest`, or None.

        It may have been overwritten since.
        """
        first = self.layout.derived(_firsts).get(_identity(self._versions[manifest][1], file))
        block = None if first is None else first + offset // BLOCK_BYTES
        return block if block is not None and self._matches[manifest][block] else None

    def read(self, manifest: bytes, file: int, offset: int, size: int) -> bytes | memoryview | None:
        """Return a range within one block of the version `manifest`, unverified, or None if it is not here."""
        if (block := self.locate(manifest, file, offset)) is None:
            return None
        return (self._aside.get(block) or self._pread(block))[offset % BLOCK_BYTES :][:size]

    def block(
        self, manifest: bytes, number: int, digests: bytes, buffer: memoryview | None = None
    ) -> bytes | memoryview | None:
        """Return a block of the version with this digest table, verified, or None if it is not here.

        The result may lie at the start of `buffer`.
        """
        try:
            file, offset, _ = block_table(self._versions[manifest][1])[number].tolist()
            if (block := self.locate(manifest, file, offset)) is None:
                return None
            data = self._aside.get(block) or self._pread(block, buffer)
        except (LookupError, OSError):  # the copy may be changing its files, or have ended
            return None
        return data if digests.startswith(digest(data), number * DIGEST_BYTES) else None

    def set_aside(self, blocks: Iterable[int]) -> None:
        """Keep blocks that are about to be overwritten readable until `release`."""
        for block in blocks:
            if block not in self._aside and len(self._aside) < _MOST_ASIDE:
                self._aside[block] = self._pread(block)

    def release(self, is_needed: Callable[[int], bool]) -> None:
        """Forget the blocks that were set aside and are no longer needed."""
        self._aside = {block: data for block, data in self._aside.items() if is_needed(block)}

    def verify(self) -> bool:
        """Hash every block and mark those that differ from the target as missing. Returns whether none is missing."""
        self._hash(np.arange(len(self._blocks)))
        self._present[:] = False
        self.recognize(self.manifest, self.layout, self.digests)
        self._mapped.check()
        return bool(self._present.all())

    def sync(self) -> None:
        """Write the files to disk. Peers can read them meanwhile, which they cannot during a commit."""
        write_back(self._files, self.directory, self.layout)

    def detach(self) -> None:
        """Close the copy, and leave only the version's own files. Raises SlotDamagedError if a write was lost."""
        self._mapped.check()
        self.close()
        remove_file(self._files, self.directory / _MANIFEST_NAME)

    def close(self) -> None:
        """Unmap the files and leave them on disk."""
        self._mapped.close()
        self._versions, self._matches, self._aside = {}, {}, {}

    def remove(self) -> None:
        """Delete whatever is left in the directory."""
        self.close()
        remove_tree(self._files, self.directory)

    def _allocate(self, layout: Layout) -> list[int]:
        """Make the directory hold exactly the files of `layout`. Returns the numbers of those that existed."""
        self._mapped.close()
        make_folders(self._files, self.directory)
        sizes = {self.directory / file.path: file.size for file in layout.files}
        for path in sorted(lookup.descendants(self.directory), reverse=True):
            if path.is_symlink() or (
                not path.is_dir() and path.name != _MANIFEST_NAME and path.stat().st_size != sizes.get(path)
            ):
                remove_file(self._files, path)
            elif path.is_dir() and path in sizes:
                remove_tree(self._files, path)
        reused = [number for number, path in enumerate(sizes) if path.exists()]
        new_bytes = layout.size - sum(layout.files[number].size for number in reused)
        if new_bytes > (free_bytes := self._files.free_bytes(self.directory)):  # a part of it would fill the disk
            raise NoSpaceError(f"{self.directory} has {free_bytes} bytes free and needs {new_bytes}: free some space")

        def create(number: int) -> None:
            # Allocate under a temporary name, because a file that is not fully allocated must never be mapped.
            path, new = self.directory / layout.files[number].path, self.directory / f"{_NEW_NAME}-{number}"
            make_anew(self._files, new, layout.files[number].size)
            make_folders(self._files, path.parent)
            self._files.rename(new, path)

        for_each(create, sorted(set(range(len(sizes))).difference(reused)), self._threads)
        self._mapped = MappedFiles(self.directory, layout, self._files, writable=True)
        self._blocks = list(layout.blocks())
        self._held, self._aside = np.zeros(len(self._blocks), np.int64), {}
        self._hashes = np.zeros((len(self._blocks), DIGEST_BYTES), np.uint8)
        self._present = np.zeros(len(self._blocks), bool)
        return reused

    def _hash(self, blocks: NDArray[np.int64]) -> None:
        self._hashes[blocks] = hash_blocks(self._mapped, blocks, self._threads)

    def _pread(self, block: int, buffer: memoryview | None = None) -> bytes | memoryview:
        file, offset, size = self._blocks[block]
        descriptor = os.open(f"{self.directory}/{self.layout.files[file].path}", os.O_RDONLY | os.O_NONBLOCK)
        try:
            if buffer is None:
                return os.pread(descriptor, size, offset)
            return buffer[: read_at(self._files, descriptor, buffer[:size], offset)]
        finally:
            os.close(descriptor)


def _table(digests: bytes) -> NDArray[np.uint8]:
    return np.frombuffer(digests, np.uint8).reshape(-1, DIGEST_BYTES)


def _identity(layout: Layout, file: int) -> tuple[str, int]:
    return layout.files[file].path, layout.files[file].size


def _firsts(layout: Layout) -> dict[tuple[str, int], int]:
    """Return each file's first block, by its path and size."""
    return {_identity(layout, file): first for file, first in enumerate(first_blocks(layout)[:-1])}


def _is_whole_file(layout: Layout) -> NDArray[np.bool_]:
    return np.array([file.size <= BLOCK_BYTES for file in layout.files], bool)[block_table(layout)[:, 0]]


def _same_blocks(one: Layout, other: Layout) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the numbers in each layout of the blocks of the files that have the same path and size in both."""
    firsts = np.array([other.derived(_firsts).get(each, -1) for each in one.derived(_firsts)], np.int64)
    files, offsets, _ = block_table(one).T
    found = np.flatnonzero(firsts[files] >= 0)
    return found, (firsts[files] + offsets // BLOCK_BYTES)[found]


def first_blocks(layout: Layout) -> list[int]:
    """Return the number of each file's first block, followed by the total number of blocks."""
    return [0, *accumulate(-(-file.size // BLOCK_BYTES) for file in layout.files)]
