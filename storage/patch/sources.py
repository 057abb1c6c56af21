"""The inputs of the patch encoder, and verification of the parent version that it compares with.

A parent block may have been damaged since it was written. It is verified against the XXH3-128 checksum recorded when
this node encoded the parent, or against its BLAKE3 digest, which takes several times as long.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Final, Protocol

import numpy as np
import xxhash

from ...protocol.wire.layout import BLOCK_BYTES, Layout
from ..checkpoint.mapped_files import Bytes, MappedFiles, RegionTable
from ..errors import SlotDamagedError
from ..verify import DIGEST_BYTES, block_digest

CHECK_BYTES: Final = 16
Checker: Final = xxhash.xxh3_128
"""What a block's check is made with."""


class OldBytes(Protocol):
    """The version to compare with: a slot that is held, or a local base."""

    @property
    def layout(self) -> Layout:
        """Its layout."""

    @property
    def table(self) -> RegionTable:
        """Its regions."""

    def view(self, file: int, offset: int, size: int) -> Bytes:
        """Bytes of a file, not to be written to."""


@dataclass(frozen=True, slots=True)
class Parent:
    """The version to compare with.

    Its blocks are verified against `checks` if given, otherwise against `digests`; with neither they are trusted.
    `verified` has the results, by block number, for blocks that were verified earlier.
    """

    files: OldBytes
    digests: bytes
    checks: bytes = b""
    verified: Mapping[int, bool] = field(default_factory=dict)


class ParentVerifier:
    """Verifies each block of a parent at most once. Thread-safe."""

    def __init__(self, parent: Parent) -> None:
        self.parent = parent
        counts = [-(-file.size // BLOCK_BYTES) for file in parent.files.layout.files]
        self._first_block = [0, *itertools.accumulate(counts)]
        self._known = dict(parent.verified)
        self._lock = threading.Lock()
        blocks = self._first_block[-1]
        self._checks = parent.checks if len(parent.checks) == blocks * CHECK_BYTES else b""

    @property
    def broken_blocks(self) -> int:
        """How many of the blocks that were looked at are not what they were."""
        with self._lock:
            return sum(not sound for sound in self._known.values())

    def holds(self, file: int, offset: int, size: int) -> bool:
        """Whether every block that these bytes of the parent lie in is what it was."""
        if not self._checks and not self.parent.digests:
            return True
        return all(
            self._block(file, index) for index in range(offset // BLOCK_BYTES, -(-(offset + size) // BLOCK_BYTES))
        )

    def verify_files(self, files: Iterable[int], threads: int) -> dict[int, bool]:
        """Verify whole files now, and return all results so far by block number."""
        layout = self.parent.files.layout
        starts = [(file, offset) for file in files for offset in range(0, layout.files[file].size, BLOCK_BYTES)]
        with ThreadPoolExecutor(threads, "verify") as pool:
            list(pool.map(lambda start: self.holds(start[0], start[1], 1), starts))
        return dict(self._known)

    def _block(self, file: int, index: int) -> bool:
        number = self._first_block[file] + index
        sound = self._known.get(number)
        if sound is None:
            offset = index * BLOCK_BYTES
            size = min(BLOCK_BYTES, self.parent.files.layout.files[file].size - offset)
            try:
                sound = self._is_sound(number, self.parent.files.view(file, offset, size))
            except SlotDamagedError:
                sound = False
            with self._lock:
                # The first result stands: in place, its thread may have written to the block since.
                sound = self._known.setdefault(number, sound)
        return sound

    def _is_sound(self, number: int, block: Bytes) -> bool:
        if self._checks:
            return Checker(block.data).digest() == self._checks[number * CHECK_BYTES : (number + 1) * CHECK_BYTES]
        return block_digest(block) == self.parent.digests[number * DIGEST_BYTES : (number + 1) * DIGEST_BYTES]


class OverwrittenParent:
    """A parent whose only slot is being updated in place, as `files`.

    It shows only the files that stayed where they were. Verify the others first (`ParentVerifier.verify_files`).
    """

    def __init__(self, layout: Layout, files: MappedFiles) -> None:
        self.layout = layout
        self.table = layout.derived(RegionTable)
        self._files = files
        self._numbers = {file.path: number for number, file in enumerate(files.layout.files)}

    def view(self, file: int, offset: int, size: int) -> Bytes:
        """Return bytes of a file of the parent that have not been overwritten yet."""
        return self._files.view(self._numbers[self.layout.files[file].path], offset, size)


class HeldSlot:
    """A held slot as the new version of a snapshot or cumulative patch."""

    def __init__(self, files: MappedFiles) -> None:
        self._files = files

    @property
    def layout(self) -> Layout:
        """Its layout."""
        return self._files.layout

    def read_into(self, file: int, offset: int, out: Bytes) -> None:
        """Fill `out` with bytes of a file."""
        np.copyto(out, self._files.view(file, offset, len(out)))

    def check_unchanged(self) -> None:
        """Nothing can have changed."""
