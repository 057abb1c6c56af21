"""Assemble a checkpoint from blocks while newer versions keep arriving.

All blocks of a partial copy belong to one version. When peers move on, the patch to the next version is applied to the
blocks that are already here, and the download continues at that version. So no peer has to keep an old version.

Only the version's manifest digest is saved. After a restart or a crash, hashing tells which blocks are here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import accumulate
from pathlib import Path
from typing import Final

import numpy as np

from ...protocol.codec.decode.batches import write_chunk
from ...protocol.codec.format.record import Reader, Record
from ...protocol.codec.kernels.memory import address_of
from ...protocol.errors import BaseMismatchError
from ...protocol.wire.layout import BLOCK_BYTES, Layout
from ..checkpoint.mapped_files import MappedFiles
from ..files import Files, make_folders, remove_file, remove_tree
from ..memory_map import prefault
from ..parallel import for_each
from ..verify import DIGEST_BYTES, hash_blocks
from .disk.relayout import make_anew

DIRECTORY_NAME: Final = ".join"
_MANIFEST_NAME: Final = ".patchswarm-manifest"
_NEW_NAME: Final = ".patchswarm-new"


class PartialCopy:
    """The files of one version under `directory`, of which only some blocks are present. All methods block.

    `write` may run in several threads at once; the other methods run alone. They raise StorageError or OSError, after
    which `open` recovers what is intact.
    """

    def __init__(self, directory: Path, threads: int) -> None:
        self.directory = directory
        self.manifest = b""
        self.digests = b""
        self._threads = threads
        self._files = Files()
        self._mapped = MappedFiles(directory, Layout(()), self._files, writable=True)
        self._blocks: list[tuple[int, int, int]] = []
        self._first_blocks = [0]  # of each file, then the total
        self._present = np.zeros(0, bool)
        self._may_be_ahead = False  # a crash in `advance` leaves blocks of the next version

    @property
    def layout(self) -> Layout:
        """The layout of the current version."""
        return self._mapped.layout

    @property
    def present(self) -> int:
        """The number of blocks that are here."""
        return int(np.count_nonzero(self._present))

    @property
    def present_bytes(self) -> int:
        """The size of the blocks that are here, estimated from their number."""
        return self.layout.size * self.present // max(len(self._blocks), 1)

    def missing(self, limit: int) -> list[int]:
        """Return the numbers of the first `limit` missing blocks."""
        return [int(block) for block in np.flatnonzero(~self._present)[:limit]]

    def saved_manifest(self) -> bytes:
        """Return the version of the files that an earlier attempt left, or b"" if there are none."""
        try:
            return (self.directory / _MANIFEST_NAME).read_bytes()
        except FileNotFoundError:
            return b""

    def open(self, manifest: bytes, layout: Layout, digests: bytes) -> None:
        """Allocate the files of a version, keeping every block on disk that matches its digest table."""
        self._may_be_ahead = self.saved_manifest() == manifest
        reused = self._allocate(layout)
        self._set_version(manifest, digests)
        self._check(block for file in reused for block in range(*self._first_blocks[file : file + 2]))

    def write(self, block: int, data: bytes | bytearray | memoryview) -> None:
        """Store a block that the caller has verified."""
        file, offset, size = self._blocks[block]
        prefault(address_of(self._mapped.view(file, offset, size)), size)  # `view` also checks the file
        self._mapped.writable(file)[offset : offset + size] = np.frombuffer(data, np.uint8)
        self._present[block] = True

    def advance(
        self, manifest: bytes, layout: Layout, digests: bytes, chunks: Iterable[Callable[[], bytes | memoryview]]
    ) -> None:
        """Move to a later version by applying its patch to the present blocks. `chunks` read the patch's contents.

        A block is lost if its file changes shape, or if a record spans it and a missing block.
        """
        if layout != self.layout:
            before = dict(zip(self.layout.files, np.split(self._present, self._first_blocks[1:]), strict=False))
            for number in self._allocate(layout):
                if layout.files[number] in before:
                    self._present[slice(*self._first_blocks[number : number + 2])] = before[layout.files[number]]
        lost: list[int] = []
        for_each(lambda read: lost.extend(self._apply(read())), chunks, self._threads)
        self._present[lost] = False
        self._set_version(manifest, digests)
        if self._may_be_ahead:
            self._may_be_ahead = False
            self._check(self.missing(len(self._blocks)))

    def verify(self) -> bool:
        """Hash every block and mark wrong ones as missing. Returns whether the version is complete."""
        self._check(range(len(self._blocks)))
        self._mapped.check()
        return bool(self._present.all())

    def close(self) -> None:
        """Unmap the files and leave them on disk."""
        self._mapped.close()

    def remove(self) -> None:
        """Delete whatever is left in the directory."""
        self.close()
        remove_tree(self._files, self.directory)

    def _allocate(self, layout: Layout) -> list[int]:
        """Make the directory hold exactly the files of `layout`. Returns the numbers of those that existed."""
        self.close()
        make_folders(self._files, self.directory)
        sizes = {self.directory / file.path: file.size for file in layout.files}
        for path in sorted(self.directory.rglob("*"), reverse=True):
            if path.is_symlink() or (
                not path.is_dir() and path.name != _MANIFEST_NAME and path.stat().st_size != sizes.get(path)
            ):
                remove_file(self._files, path)
            elif path.is_dir() and path in sizes:
                remove_tree(self._files, path)
        reused = [number for number, path in enumerate(sizes) if path.exists()]

        def create(number: int) -> None:
            # Under another name first: a file that is not fully allocated must never be mapped.
            path, new = self.directory / layout.files[number].path, self.directory / f"{_NEW_NAME}-{number}"
            make_anew(self._files, new, layout.files[number].size)
            make_folders(self._files, path.parent)
            self._files.rename(new, path)

        for_each(create, sorted(set(range(len(sizes))).difference(reused)), self._threads)
        self._mapped = MappedFiles(self.directory, layout, self._files, writable=True)
        self._blocks = list(layout.blocks())
        self._first_blocks = first_blocks(layout)
        self._present = np.zeros(len(self._blocks), bool)
        return reused

    def _set_version(self, manifest: bytes, digests: bytes) -> None:
        self.manifest, self.digests = manifest, digests
        (self.directory / _NEW_NAME).write_bytes(manifest)
        self._files.rename(self.directory / _NEW_NAME, self.directory / _MANIFEST_NAME)

    def _check(self, blocks: Iterable[int]) -> None:
        numbers = np.fromiter(blocks, np.int64)
        expected = np.frombuffer(self.digests, np.uint8).reshape(-1, DIGEST_BYTES)[numbers]
        self._present[numbers] = (hash_blocks(self._mapped, numbers, self._threads) == expected).all(axis=1)

    def _apply(self, chunk: bytes | memoryview) -> list[int]:
        """Apply the records whose blocks are all present. Returns the blocks that the others leave out of date."""
        reader = Reader(chunk)
        tables = reader.tables()
        parts = [chunk[: reader.offset]]
        applied: list[int] = []
        skipped: list[int] = []
        while not reader.done:
            start = reader.offset
            blocks = self._blocks_of(reader.record(tables))
            if self._present[blocks].all():
                parts.append(chunk[start : reader.offset])
                applied += blocks
            else:
                skipped += blocks
        try:
            write_chunk(b"".join(parts), self._mapped)
        except BaseMismatchError:
            return skipped + applied
        return skipped

    def _blocks_of(self, record: Record) -> list[int]:
        blocks: set[int] = set()
        for region, offset, size in record.segments:
            file, at = self._mapped.table.place(region, offset, size)
            first = self._first_blocks[file]
            blocks.update(range(first + at // BLOCK_BYTES, first + (at + size - 1) // BLOCK_BYTES + 1))
        return list(blocks)


def first_blocks(layout: Layout) -> list[int]:
    """Return the number of each file's first block, followed by the total number of blocks."""
    return [0, *accumulate(-(-file.size // BLOCK_BYTES) for file in layout.files)]
