"""Write the last version of a `Replay` to a slot, at a cost that does not grow with its hops. Calls block.

Each thread makes a *run* of the files in private memory, and writes it once. A run splits no element, so without bands
it needs no old bytes but its own. No record's checksum is checked: the caller must verify the hashes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np

from ...protocol.codec.decode.batches import Batch
from ...protocol.codec.decode.moving import read_elements
from ...protocol.codec.encode.differences import COLUMNS, COUNT, INDEX_WIDTH, list_differences
from ...protocol.codec.kernels.memory import address_of
from ...protocol.dtypes import Kind
from ...protocol.errors import BaseMismatchError
from ...protocol.wire.layout import BLOCK_BYTES
from ..checkpoint.mapped_files import Bytes, MappedFiles
from ..memory_map import prefault
from ..parallel import for_each
from ..slots.partial_copy import first_blocks
from ..slots.writer import SlotWriter
from ..verify import ByteSource
from .replay import Extent, Read, Replay
from .snapshot_source import SnapshotSource

_PIECE_BLOCKS: Final = 8
"""The blocks in a piece, the unit of comparing and journaling. A piece with many changes is journaled whole."""

_RUN_BLOCKS: Final = 24
"""The blocks in a run. A record covers up to 4 blocks, and one that crosses a boundary is decoded by both runs."""

_BYTES_PER_RUN_BYTE: Final = 3
"""The memory that a thread needs per byte of its run: for the run, its differences, and decoding."""


class _Buffers(NamedTuple):
    """One thread's memory. Mapping it anew for each run would cost page faults, and unmapping it holds the GIL."""

    run: Bytes
    positions: Bytes
    old: Bytes
    new: Bytes


def rewrite(
    writer: SlotWriter, replay: Replay, origin: ByteSource | None, window_bytes: int, memory_bytes: int, threads: int
) -> None:
    """Write every block, in about `memory_bytes`, and hash each `window_bytes` while they are in the page cache.

    The replay must have no bands. It starts from `origin` if the writer's files are blank, and otherwise from those.
    Raises BaseMismatchError if the hops leave some bytes undefined, and what `Replay.make`, `SlotWriter.replay` and
    `SnapshotSource.load` do.
    """
    blocks = max(min(memory_bytes // _BYTES_PER_RUN_BYTE, window_bytes) // BLOCK_BYTES, 1)
    threads = max(min(threads, blocks // _PIECE_BLOCKS), 1)
    run_blocks = min(blocks // threads, _RUN_BLOCKS)
    runs, done = list(_runs(writer, replay, run_blocks)), 0
    snapshot = origin if isinstance(origin, SnapshotSource) else None  # its window takes memory too
    count = threads if snapshot else max(window_bytes // (threads * run_blocks * BLOCK_BYTES), 1) * threads
    most_bytes = max(sum(size for *_, size in pieces) for pieces, _ in runs)
    spare = [_Buffers(*(np.empty(most_bytes, np.uint8) for _ in _Buffers._fields)) for _ in range(threads)]

    def write(run: tuple[list[Extent], int]) -> None:
        buffers = spare.pop()
        _write_run(writer, replay, origin, run[0], buffers)
        spare.append(buffers)

    for at in range(0, len(runs), count):
        some = runs[at : at + count]
        if snapshot:
            snapshot.load(replay.needs([piece for pieces, _ in some for piece in pieces]))
        for_each(write, some, threads)
        writer.hash_finished(np.arange(done, some[-1][1]))
        done = some[-1][1]


def _runs(writer: SlotWriter, replay: Replay, run_blocks: int) -> Iterator[tuple[list[Extent], int]]:
    """Yield the pieces of each run, and the number of blocks that are complete after it."""
    firsts, piece_blocks = first_blocks(writer.layout), min(run_blocks, _PIECE_BLOCKS)
    pieces, size_bytes = list[Extent](), 0
    for number, file in enumerate(writer.layout.files):
        offsets = np.append(np.arange(0, file.size, piece_blocks * BLOCK_BYTES), file.size)
        edges = replay.element_starts(number, offsets).tolist()
        for start, end in pairwise(edges):
            pieces.append((number, start, end - start))
            size_bytes += end - start
            if size_bytes > (run_blocks - piece_blocks) * BLOCK_BYTES + BLOCK_BYTES // 2:
                yield pieces, firsts[number + 1] if end == file.size else firsts[number] + end // BLOCK_BYTES
                pieces, size_bytes = [], 0
    yield pieces, firsts[-1]


def _write_run(
    writer: SlotWriter, replay: Replay, origin: ByteSource | None, pieces: Sequence[Extent], buffers: _Buffers
) -> None:
    source = origin or writer.mapped
    read = _sliced(source) if isinstance(source, MappedFiles) else source.read
    for (file, offset, size), data in zip(pieces, replay.make(pieces, read, memory=buffers.run), strict=True):
        if data is None:
            raise BaseMismatchError(f"the patches leave some bytes of {writer.layout.files[file].path} undefined")
        if origin is None:
            _write_changes(writer, replay, (file, offset, size), data, buffers)
        elif size:  # through the mapping, since the slot's watch would take a system call for another process's write
            target = writer.mapped.writable(file)[offset : offset + size]
            prefault(address_of(target), size)
            target[:] = data


def _sliced(files: MappedFiles) -> Read:
    """Return a reader that checks each file's path once, and not for every block."""
    whole = cache(lambda file: files.view(file, 0, files.layout.files[file].size))
    return lambda file, offset, size: whole(file)[offset : offset + size]


def _write_changes(writer: SlotWriter, replay: Replay, piece: Extent, new: Bytes, buffers: _Buffers) -> None:
    """Journal and write what differs in a piece. Pages without a change stay clean."""
    old, segments = writer.view(*piece), replay.segments(piece)
    kind, width = (Kind.BYTES, 1) if (segments[:, 2] % 2).any() else (Kind.U16, 2)
    row, room = np.zeros((1, COLUMNS), np.int64), new.size
    row[0, : INDEX_WIDTH + 1] = address_of(old), address_of(new), new.size, width, 0, 4
    if list_differences(row, address_of(buffers.positions), address_of(buffers.new), room) > room:
        writer.replay(Batch(Kind.BYTES, segments, None, None, new), logged=True)
    elif count := row.item(0, COUNT):
        positions = buffers.positions[: 4 * count].view(np.uint32)
        olds, news = (each[: width * count].view(f"u{width}") for each in (buffers.old, buffers.new))
        read_elements(address_of(old), width, address_of(positions), count, address_of(olds))
        writer.replay(Batch(kind, segments, positions, olds, news), logged=True)
