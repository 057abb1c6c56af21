"""The inputs of the patch encoder, and verification of the parent version that it compares with.

A parent block may have been damaged since it was written. It is verified against the XXH3-128 checksum recorded when
this node encoded the parent, or against its BLAKE3 digest, which takes several times as long.
"""

from __future__ import annotations

import ctypes
import itertools
import threading
from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Protocol

import numpy as np
import xxhash

from ...protocol.wire.layout import BLOCK_BYTES, Layout
from ..activity import TrackedPool
from ..checkpoint.mapped_files import Bytes, MappedFiles, RegionTable
from ..checkpoint.reader import Source
from ..errors import SlotDamagedError
from ..verify import DIGEST_BYTES, block_digest
from .job import DAMAGED, SOUND, UNKNOWN

CHECK_BYTES: Final = 16
Checker: Final = xxhash.xxh3_128
"""The hash function for block checksums."""


class NewBytes(Protocol):
    """The version to encode: a trainer's checkpoint, or a held slot."""

    @property
    def layout(self) -> Layout:
        """Its layout."""

    def read_into(self, file: int, offset: int, out: Bytes) -> None:
        """Fill `out`, contiguous uint8, with bytes of a file."""

    def check_unchanged(self) -> None:
        """Raise SourceChangedError if the files have changed."""


class Tap(NamedTuple):
    """How the encoder's kernel gets a file's bytes without Python. `job` explains the fields."""

    read: int
    handle: int
    ask: int = 0
    base: int = 0
    handles: tuple[int, ...] = ()
    """One for each file, in place of `handle`."""


def c_function(name: str) -> int:
    """Return the address of a function of the C library."""
    return ctypes.cast(getattr(ctypes.CDLL(None), name), ctypes.c_void_p).value or 0


def without_dispatch(kernel: Any) -> Any:
    """Return the variant of a kernel that has just run, to be called again with the same arrays.

    It does not check their types again, which for a tuple of arrays takes as long as the rest of the call.
    """
    first, *others = kernel.signatures
    return kernel if others else kernel.get_overload(first)


class TappedSource(Source):
    """A source that is not backed by files, but that the kernel can still read directly."""

    opened = None  # type: ignore[assignment]
    """It has no descriptors to lend, so it must not pass as a `FileSource`."""

    def tap(self) -> AbstractContextManager[Tap | None]:
        """Yield a `Tap` for the kernel to request blocks, or None if there is none. Raises SourceChangedError."""
        raise NotImplementedError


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

    A pass without a slot to build in fills `new_checks`, if given, with the checks of a parent of the same layout. They
    are right if it found no block damaged, and make the next pass over this parent faster.

    `sums` are its signed element sums. Without them, those of the new version are computed in full.
    """

    files: OldBytes
    digests: bytes
    checks: bytes = b""
    verified: Mapping[int, bool] = field(default_factory=dict)
    new_checks: bytearray | None = None
    sums: bytes = b""


class ParentVerifier:
    """Verifies each block of a parent at most once. Thread-safe.

    The encoder's kernel does the same with the same arrays: `states` per block, the `expected` hashes as rows, and each
    file's `first_blocks`.
    """

    def __init__(self, parent: Parent) -> None:
        self.parent = parent
        counts = [-(-file.size // BLOCK_BYTES) for file in parent.files.layout.files]
        self.first_blocks = [0, *itertools.accumulate(counts)]
        blocks = self.first_blocks[-1]
        has_checks = len(parent.checks) == blocks * CHECK_BYTES
        hashes, width = (parent.checks, CHECK_BYTES) if has_checks else (parent.digests, DIGEST_BYTES)
        padded = bytearray(hashes[: blocks * width].ljust(blocks * width, b"\0"))
        self.expected = np.frombuffer(padded, np.uint8).reshape(blocks, width)
        self.states = np.full(blocks, UNKNOWN if hashes else SOUND, np.int8)
        self.states[list(parent.verified)] = [SOUND if sound else DAMAGED for sound in parent.verified.values()]
        self._is_trusted = not hashes
        self._lock = threading.Lock()

    @property
    def broken_blocks(self) -> int:
        """How many of the blocks that were verified so far are damaged."""
        return int(np.count_nonzero(self.states == DAMAGED))

    def holds(self, file: int, offset: int, size: int) -> bool:
        """Return whether every block that overlaps this range of the parent is intact."""
        return all(
            self._block(file, index) for index in range(offset // BLOCK_BYTES, -(-(offset + size) // BLOCK_BYTES))
        )

    def verify_files(self, files: Iterable[int], threads: int) -> dict[int, bool]:
        """Verify whole files now, and return all results so far by block number."""
        layout = self.parent.files.layout
        starts = [(file, offset) for file in files for offset in range(0, layout.files[file].size, BLOCK_BYTES)]
        with TrackedPool(threads, "verify") as pool:
            list(pool.map(lambda start: self.holds(start[0], start[1], 1), starts))
        known = [] if self._is_trusted else np.flatnonzero(self.states != UNKNOWN).tolist()
        return {number: bool(self.states[number] == SOUND) for number in known}

    def _block(self, file: int, index: int) -> bool:
        number = self.first_blocks[file] + index
        if self.states[number] == UNKNOWN:
            offset = index * BLOCK_BYTES
            size = min(BLOCK_BYTES, self.parent.files.layout.files[file].size - offset)
            try:
                sound = self._is_sound(number, self.parent.files.view(file, offset, size))
            except SlotDamagedError:
                sound = False
            with self._lock:
                # The first result stands: in place, its thread may have written to the block since.
                if self.states[number] == UNKNOWN:
                    self.states[number] = SOUND if sound else DAMAGED
        return bool(self.states[number] == SOUND)

    def _is_sound(self, number: int, block: Bytes) -> bool:
        expected: bytes = self.expected[number].tobytes()
        return expected == (Checker(block.data).digest() if len(expected) == CHECK_BYTES else block_digest(block))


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
    """A held slot as the new version of a snapshot or cumulative patch.

    Unless it `needs_digests`, the pass computes no BLAKE3, and the caller verifies the slot by the checks.
    """

    def __init__(self, files: MappedFiles, *, needs_digests: bool = True) -> None:
        self.files = files
        self.needs_digests = needs_digests

    @property
    def layout(self) -> Layout:
        """Its layout."""
        return self.files.layout

    def read_into(self, file: int, offset: int, out: Bytes) -> None:
        """Fill `out` with bytes of a file."""
        np.copyto(out, self.files.view(file, offset, len(out)))

    def check_unchanged(self) -> None:
        """Do nothing, because a held slot cannot change."""
