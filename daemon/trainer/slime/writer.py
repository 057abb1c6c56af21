"""Write a version as a slime weight folder: a delta, or a full checkpoint.

A delta holds only tensor values. A first version, or a change to a side file or header, needs a full checkpoint.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec
import numpy as np

from ....protocol.dtypes import BITS, Kind
from ....protocol.safetensors import frame_header
from ....protocol.wire.layout import Layout, Placed, Role
from ....storage.checkpoint.reader import Source, scan
from ....storage.errors import StorageError
from ..errors import StagingError
from ..file_filter import files_below
from ..tensors.arrays import Spec
from ..tensors.shard_writer import header_of
from .format import (
    POSITION_LIMIT,
    Bytes,
    ChecksumName,
    DeltaError,
    Encoding,
    Index,
    Packer,
    new_hasher,
    pieces,
    write_index,
)
from .reader import THREADS

SHARD_BYTES: Final = 2 * 1000**3
"""The most bytes of packed changes in one file. A host reads each file into memory whole."""


@dataclass(frozen=True, slots=True)
class Packed:
    """One tensor's change, packed."""

    name: str
    frame: bytes
    checksum: str


def write_delta(
    old: Path,
    new: Path,
    out: Path,
    *,
    version: int,
    base_version: int,
    encoding: Encoding,
    checksum: ChecksumName,
    more: dict[str, str] | None = None,
    shard_bytes: int = SHARD_BYTES,
    moves: list[int] | None = None,
) -> bool:
    """Write the delta from the checkpoint `old` to the checkpoint `new` into the new folder `out`.

    Returns False, and writes nothing, if a delta cannot express the change. The caller must then write a full folder.
    `more` goes into the index's metadata. If a tensor is too large for the overwrite encoding's positions, the version
    is written as XOR. `moves` gets numbers that add up to the change in the tensors' element sums, modulo 2^64.
    """
    try:
        with scan(old) as before, scan(new) as after:
            if not same_but_for_tensors(before, after):
                return False
            largest = max((placed.region.size for placed in after.layout.placed()), default=0)
            index = Index(
                version=version,
                base_version=base_version,
                encoding="xor" if largest > POSITION_LIMIT else encoding,
                checksum=checksum,
                files={},
            )
            out.mkdir(parents=True)
            files = _write_shards(_changed(before, after, index, moves), out, shard_bytes)
            write_index(out, msgspec.structs.replace(index, files=files), more or {})
    except StorageError as error:
        raise DeltaError(str(error)) from None
    except OSError as error:
        raise StagingError(f"{out.parent}: cannot write here: {error.strerror}") from None
    return True


def write_full(new: Path, out: Path) -> None:
    """Copy the checkpoint in `new` into the new folder `out`."""
    try:
        for path in files_below(new):
            target = out / path
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(new / path, target)
    except OSError as error:
        raise StagingError(f"{out.parent}: cannot write here: {error.strerror}") from None


def same_but_for_tensors(before: Source, after: Source) -> bool:
    """Return whether two checkpoints are equal apart from tensor values, and have no tensor in two files."""
    if before.layout != after.layout or _has_twice(after.layout):
        return False
    for placed in after.layout.placed():
        if placed.region.role is not Role.TENSOR:
            for offset, size in pieces(placed.region.size):
                at = placed.offset + offset
                if not np.array_equal(before.read(placed.file, at, size), after.read(placed.file, at, size)):
                    return False
    return True


def _has_twice(layout: Layout) -> bool:
    """Return whether a tensor is in two files. A delta could not express that, as it identifies tensors by name."""
    names = [placed.region.name for placed in layout.placed() if placed.region.role is Role.TENSOR]
    return len(set(names)) != len(names)


def _changed(before: Source, after: Source, index: Index, moves: list[int] | None) -> Iterator[Packed]:
    """Yield the packed change of each changed tensor, in order. Several tensors are packed in parallel."""
    waiting: deque[Future[Packed | None]] = deque()
    with ThreadPoolExecutor(THREADS) as pool:
        try:
            for placed in after.layout.placed():
                if placed.region.role is not Role.TENSOR:
                    continue
                waiting.append(pool.submit(_pack, before, after, placed, index, moves))
                if len(waiting) > 2 * THREADS and (packed := waiting.popleft().result()) is not None:
                    yield packed
            while waiting:
                if (packed := waiting.popleft().result()) is not None:
                    yield packed
        finally:
            for future in waiting:
                future.cancel()


def _pack(before: Source, after: Source, placed: Placed, index: Index, moves: list[int] | None) -> Packed | None:
    packer, hasher = Packer(index.encoding, placed.region.size), new_hasher(index.checksum)
    for offset, size in pieces(placed.region.size):
        at = placed.offset + offset
        old, new = before.read(placed.file, at, size), after.read(placed.file, at, size)
        packer.add(old, new, offset)
        hasher.update(new)
        if moves is not None:
            moves.append(_move(placed.region.kind, old, new, offset))
    return Packed(placed.region.name, packer.finish(), hasher.hexdigest()) if packer.changed else None


def _move(kind: Kind, old: Bytes, new: Bytes, offset: int) -> int:
    """Return the difference between two pieces' element sums. If few 8-byte words differ, only those are summed."""
    from ....protocol.codec.hashing.element_sum import range_sums  # brings numba

    end = new.size - new.size % 8
    starts = 8 * np.flatnonzero(old[:end].view(np.uint64) != new[:end].view(np.uint64))
    starts = np.append(starts, end) if 128 * starts.size < end else np.zeros(1, np.int64)
    sizes, bits = np.full_like(starts, 8), np.full_like(starts, BITS[kind])
    sizes[-1] = new.size - starts[-1]
    before, after = (
        int(range_sums(np.column_stack((starts + data.ctypes.data, starts + offset, sizes, bits))).sum())
        for data in (old, new)
    )
    return after - before


def _write_shards(changes: Iterator[Packed], out: Path, shard_bytes: int) -> dict[str, str]:
    """Write packed changes to safetensors files, and return each tensor's file name."""
    shards: list[_Shard] = []
    with contextlib.ExitStack() as stack:
        for packed in changes:
            if not shards or (shards[-1].size_bytes and shards[-1].size_bytes + len(packed.frame) > shard_bytes):
                shards.append(stack.enter_context(contextlib.closing(_Shard(out / f".data-{len(shards):05}"))))
            shards[-1].add(packed)
        files: dict[str, str] = {}
        for number, shard in enumerate(shards):
            name = f"model-{number:05}-of-{len(shards):05}.safetensors"
            shard.finish(out / name)
            files |= dict.fromkeys(shard.specs, name)
    return files


class _Shard:
    """One file of changes being written. Its data goes to a temporary file first, because the header is known last."""

    def __init__(self, path: Path) -> None:
        self.specs: dict[str, Spec] = {}
        self.size_bytes = 0
        self._checksums: dict[str, str] = {}
        self._path = path
        self._data = path.open("w+b")

    def add(self, packed: Packed) -> None:
        self._data.write(packed.frame)
        self.specs[packed.name] = Spec("U8", (len(packed.frame),), len(packed.frame), 1)
        self._checksums[packed.name] = packed.checksum
        self.size_bytes += len(packed.frame)

    def finish(self, path: Path) -> None:
        self._data.seek(0)
        with path.open("xb") as file:
            file.write(frame_header(header_of(self.specs, self._checksums)))
            shutil.copyfileobj(self._data, file, 1024 * 1024)
            file.flush()
            os.fsync(file.fileno())
        self.close()
        self._path.unlink()

    def close(self) -> None:
        self._data.close()
