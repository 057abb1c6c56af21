"""Read, hash, compare and encode consecutive blocks of a checkpoint in one call without the GIL.

New bytes are taken one tile at a time, and are hashed and compared while they are in the core's own cache. The
caller chooses the I/O, as the addresses of two C functions, `read` and `ask`, either of which may be 0:

    neither        the file's bytes are in memory, at BASE
    pread, 0       they are read from HANDLE
    recv, send     each block is requested on HANDLE, and lies at BASE once a byte has come back
"""

# mypy: allow-untyped-decorators
from __future__ import annotations

from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.encode.events import (
    ELEMENT_BITS,
    FOUND,
    KINDS,
    LEFT,
    MANY_EVENTS,
    OFFSET,
    PIECES,
    REGION,
    SCANNED,
    TILE_BYTES,
    WIDTH,
    Events,
    rebuild_piece,
    scan_range,
)
from ...protocol.codec.encode.sparse import RECORDS_END, ROOM, OpenChunk, write_records
from ...protocol.codec.format.record import MAX_RECORD_BYTES
from ...protocol.codec.hashing.blake3 import (
    LEAF_BYTES,
    VALUE_BYTES,
    blake3_at,
    blake3_join,
    blake3_leaves_fetching,
    values_bytes,
)
from ...protocol.codec.hashing.element_sum import sum_ranges, term
from ...protocol.codec.hashing.xxh3 import STATE_WORDS, absorb, begin, finish_128, xxh3_128
from ...protocol.codec.kernels.bits import helper, kernel, leaf_kernel
from ...protocol.codec.kernels.memory import array_at, copy_bytes, load_at, start_of
from ...protocol.wire.layout import BLOCK_BYTES
from ..c_calls import call

STRADDLE: Final = 8
"""An element that begins in a block may end this many bytes behind it."""

REQUEST_BYTES: Final = 24
"""A request for a block is its FILE, START and SIZE, as three int64."""

_TRIES: Final = 3  # a signal may interrupt a call
_ZERO, _ONE = np.int64(0), np.int64(1)  # numba would compile a kernel again for each literal argument

# What follows the tile in a window's buffer.
_VALUES_BYTES: Final = BLOCK_BYTES // LEAF_BYTES * VALUE_BYTES
_STATES_AT: Final = TILE_BYTES + 2 * LEAF_BYTES
_TWIN_CHECK_AT: Final = _STATES_AT + 16 * STATE_WORDS
_SMALL_AT: Final = _TWIN_CHECK_AT + VALUE_BYTES
_VALUES_AT: Final = _STATES_AT + LEAF_BYTES
_OLD_VALUES_AT: Final = _VALUES_AT + _VALUES_BYTES
BUFFER_BYTES: Final = _OLD_VALUES_AT + _VALUES_BYTES

# Columns of a block. Its elements are those that begin in it: they start SKIP bytes in, and end EXTRA bytes behind it.
FILE, START, SIZE, SKIP, EXTRA, FIRST_REGION = range(6)

# Columns of a region, after its FILE, START and SIZE. OLD_FILE is -1 if the parent has no partner for it.
KIND, OLD_FILE, OLD_START = range(3, 6)

# Columns of a new file. OLD_BASE is where the parent's bytes lie in the same arrangement, or 0 if they must be taken
# from the parent's files.
HANDLE, BASE, OLD_BASE, PATCH_BYTES = range(4)

# Columns of a parent's file. ADDRESS is 0 if it cannot be read.
ADDRESS, FILE_SIZE, FIRST_BLOCK = range(3)

# States of a parent's block.
UNKNOWN, SOUND, DAMAGED = range(3)

# How a region's element sum is made. FROM_PARENT becomes LOST where the parent's bytes turn out to be damaged.
NO_SUM, FROM_BYTES, FROM_PARENT, LOST = range(4)

# Why `encode_blocks` returned.
STOPPED, UNREADABLE, NEARLY_FULL, _MISLED = range(4)


class Pass(NamedTuple):
    """The tables that all jobs of a patch share. `digests`, `checks` and `edges` receive a row per block."""

    blocks: NDArray[np.int64]
    regions: NDArray[np.int64]
    states: NDArray[np.int8]
    expected: NDArray[np.uint8]
    """The XXH3-128 or BLAKE3 of each block of the parent, as rows of 16 or 32 bytes."""
    digests: NDArray[np.uint8]
    """It has no rows if BLAKE3 is not wanted."""
    checks: NDArray[np.uint8]
    edges: NDArray[np.uint8]
    """The SKIP bytes at a block's start, and from column STRADDLE on the EXTRA bytes behind it."""
    sum_modes: NDArray[np.int8]
    """It has an entry per region, or none if no element sums are wanted."""
    sums: NDArray[np.uint64]
    """At `block + region`: the sum of that region's elements in that block, or with FROM_PARENT how much it moved."""


class Window(NamedTuple):
    """One job's tables of the files that it is working on, and its buffers."""

    files: NDArray[np.int64]
    old_files: NDArray[np.int64]
    buffer: NDArray[np.uint8]
    batch: NDArray[np.uint8]
    """Receives the unencoded ranges of requested blocks, so none is requested twice. They have no SKIP or EXTRA."""


@leaf_kernel
def transfer(function: int, handle: int, address: int, size: int, offset: int) -> bool:
    """Call `function` until it has moved the `size` bytes at `address`. Return False if it keeps failing."""
    done = failures = 0
    while done < size and failures < _TRIES:
        moved = call(function, handle, address + done, size - done, offset + done)
        done, failures = done + max(moved, 0), failures + (moved <= 0)
    return done == size


@leaf_kernel
def _judge(shared: Any, number: int, found: int) -> None:
    """Mark block `number` of the parent SOUND or DAMAGED, by the hash that the address `found` points to."""
    state = SOUND
    for at in range(shared.expected.shape[1]):
        state = state if load_at(found + at, np.uint8) == shared.expected[number, at] else DAMAGED
    # The first result stands: in place, its thread may have written to the block since.
    if shared.states[number] == UNKNOWN:
        shared.states[number] = state


@helper
def elements_in(region: Any, start: Any, end: Any) -> Any:
    """Return the range of a region's bytes whose elements begin between these offsets of its file."""
    width = KINDS[region[KIND], WIDTH]
    first, last = max(start - region[START], 0) + width - 1 & -width, end - region[START] + width - 1 & -width
    return first, min(last, region[SIZE])


@leaf_kernel
def _old_address(shared: Any, window: Any, region: Any, block: Any, assumed: int) -> Any:
    """Return where the parent's bytes of a region begin, or 0 if its part of `block` has no sound partner.

    Blocks of the parent that are not known yet are hashed, except block `assumed`.
    """
    first, last = elements_in(region, block[START], block[START] + block[SIZE])
    if region[OLD_FILE] < 0:
        return 0
    old, start, found = window.old_files[region[OLD_FILE]], region[OLD_START], start_of(window.buffer) + _SMALL_AT
    for index in range((start + first) // BLOCK_BYTES, (start + last + BLOCK_BYTES - 1) // BLOCK_BYTES):
        number, at = old[FIRST_BLOCK] + index, index * BLOCK_BYTES
        if shared.states[number] == UNKNOWN and number != assumed:
            size = min(BLOCK_BYTES, old[FILE_SIZE] - at)
            if not old[ADDRESS]:
                shared.states[number] = DAMAGED
            elif shared.expected.shape[1] == VALUE_BYTES:
                blake3_at(old[ADDRESS] + at, size, start_of(window.buffer) + _OLD_VALUES_AT, found)
            else:
                xxh3_128(old[ADDRESS] + at, size, found)
            _judge(shared, number, found)
        if shared.states[number] == DAMAGED:
            return 0
    base = window.files[region[FILE], OLD_BASE]
    return base + region[START] if base else old[ADDRESS] + start if old[ADDRESS] else 0


@helper
def _twin(shared: Any, window: Any, block: Any) -> Any:
    """Return the number and address of the parent's block at the same offset if it is unverified, or else (-1, 0)."""
    region = shared.regions[block[FIRST_REGION]]
    if region[OLD_FILE] >= 0 and region[OLD_START] == region[START] and shared.expected.shape[1] < VALUE_BYTES:
        old = window.old_files[region[OLD_FILE]]
        number, size = old[FIRST_BLOCK] + block[START] // BLOCK_BYTES, min(BLOCK_BYTES, old[FILE_SIZE] - block[START])
        if old[ADDRESS] and size == block[SIZE] and shared.states[number] == UNKNOWN:
            return number, old[ADDRESS] + block[START]
    return -1, 0


@leaf_kernel
def _add_to_checksum(state: Any, tile: int, at: int, length: int, size: int, out: int) -> None:
    """Hash the tile at byte `at` of a block of `size` bytes. After the last tile, write the checksum to `out`."""
    if at == 0:
        begin(state)
    if length == size:
        xxh3_128(tile, size, out)
    elif at + length == size:
        finish_128(state, tile, length, size, out)
    else:
        absorb(state, tile, length)


@leaf_kernel
def _sum_at(window: Any, address: int, offset: int, size: int, bits: int) -> Any:
    """Return the element sum of the `size` bytes at `address`, which begin at byte `offset` of their tensor."""
    row = array_at(start_of(window.buffer) + _SMALL_AT, 4, np.int64)
    out = array_at(start_of(window.buffer) + _SMALL_AT + 32, 1, np.uint64)
    row[0], row[1], row[2], row[3] = address, offset, size, bits
    sum_ranges(row.reshape(1, 4), out)
    return out[0]


@leaf_kernel
def _sum_events(events: Any, since: int, bits: int) -> Any:
    """Return how much the events from number `since` on, which all lie in the last piece, move its tensor's sum."""
    origin = events.pieces[max(events.counts[PIECES] - 1, 0), OFFSET] * 8 // bits
    total, shift = np.uint64(0), np.uint64(4 if bits == 4 else 0)
    for event in range(since, events.counts[FOUND]):
        position = origin + np.int64(events.places[event])
        total += term(position, events.values[event, 1] >> shift) - term(position, events.values[event, 0] >> shift)
    return total


@helper
def _scan(
    shared: Any, window: Any, events: Any, number: Any, index: Any, at: Any, size: Any, old: Any, new: Any
) -> Any:
    """Run `scan_range` on `size` bytes from byte `at` of region `index` in block `number`, and update its sum.

    Returns False if the range was left unencoded, as when it has no old bytes or too many changes.
    """
    kind = shared.regions[index, KIND]
    found, compared, bits = events.counts[FOUND], events.elements[kind], KINDS[kind, ELEMENT_BITS]
    scan_range(events, index, kind, at, size, old, new)
    mode = shared.sum_modes[index] if len(shared.sum_modes) else NO_SUM
    if mode == FROM_BYTES:
        shared.sums[number + index] += _sum_at(window, new, at, size, bits)
    elif mode == FROM_PARENT and not old:
        shared.sum_modes[index] = LOST
    elif mode == FROM_PARENT and events.elements[kind] > compared:
        shared.sums[number + index] += _sum_events(events, found, bits)
    elif mode == FROM_PARENT:  # too much changed for events
        shared.sums[number + index] += _sum_at(window, new, at, size, bits) - _sum_at(window, old, at, size, bits)
    return events.elements[kind] > compared


@helper
def _encode_block(shared: Any, window: Any, events: Any, read: Any, ask: Any, number: Any) -> Any:
    """Hash a block and scan its elements. Returns STOPPED when it is done, UNREADABLE, or _MISLED.

    The parent's block at the same place is fetched from memory while BLAKE3 keeps the core busy, and is hashed tile by
    tile too. So it is compared before it is known to be sound, and the batch must begin again if it is not.
    """
    block, regions, buffer = shared.blocks[number], shared.regions, start_of(window.buffer)
    file, start, size, index = block[FILE], block[START], block[SIZE], block[FIRST_REGION]
    handle, base, small = window.files[file, HANDLE], window.files[file, BASE], buffer + _SMALL_AT
    states, check = array_at(buffer + _STATES_AT, 2 * STATE_WORDS, np.uint64), start_of(shared.checks[number])
    kept, base = start_of(window.batch) + events.counts[SCANNED], base if ask else base + start
    if ask:
        copy_bytes(small, start_of(block), REQUEST_BYTES)
        if not (transfer(ask, handle, small, REQUEST_BYTES, _ZERO) and transfer(read, handle, small, _ONE, _ZERO)):
            return UNREADABLE
    twin, twin_address = _twin(shared, window, block)
    if len(shared.sum_modes):  # a batch may begin again
        last_region = shared.blocks[number + 1, FIRST_REGION] if number + 1 < len(shared.blocks) else len(regions) - 1
        for each in range(number + index, number + last_region + 1):
            shared.sums[each] = 0
    at = 0
    while at < size:
        length = TILE_BYTES if size - at >= TILE_BYTES + LEAF_BYTES else size - at
        tile, wanted = buffer if read and not ask else base + at, min(length + STRADDLE, size + block[EXTRA] - at)
        if tile == buffer and not transfer(read, handle, tile, wanted, start + at):
            return UNREADABLE
        values, ahead = buffer + _VALUES_AT + at // LEAF_BYTES * VALUE_BYTES, twin_address + at if twin >= 0 else tile
        if len(shared.digests):
            blake3_leaves_fetching(tile, length, at // LEAF_BYTES, np.int64(length == size), values, ahead)
        _add_to_checksum(states[:STATE_WORDS], tile, at, length, size, check)
        if twin >= 0:
            _add_to_checksum(states[STATE_WORDS:], twin_address + at, at, length, size, buffer + _TWIN_CHECK_AT)
        copy_bytes(start_of(shared.edges[number]), tile, 0 if at else block[SKIP])
        copy_bytes(start_of(shared.edges[number]) + STRADDLE, tile + length, block[EXTRA] if at + length == size else 0)
        while index < len(regions) and regions[index, FILE] == file and regions[index, START] < start + at + length:
            region = regions[index]
            first, last = elements_in(region, start + at, start + at + length)
            if first < last:
                old, new = _old_address(shared, window, region, block, twin), tile + region[START] - start - at
                old = old + first if old else 0
                if not _scan(shared, window, events, number, index, first, last - first, old, new + first) and ask:
                    copy_bytes(kept + new + first - base, new + first, last - first)
            if last < region[SIZE]:
                break
            index += 1
        at += length
    if len(shared.digests):
        blake3_join(buffer + _VALUES_AT, values_bytes(size) // VALUE_BYTES, _ONE, start_of(shared.digests[number]))
    if twin >= 0:
        _judge(shared, twin, buffer + _TWIN_CHECK_AT)
    return _MISLED if twin >= 0 and shared.states[twin] == DAMAGED else STOPPED


@kernel
def encode_blocks(
    shared: Any, window: Any, chunk: Any, events: Any, read: int, ask: int, number: int, stop: int, batch_bytes: int
) -> Any:
    """Encode the blocks from `number` up to `stop`. Return the last batch's start and end, and why it stopped.

    `read` and `ask` are 0 or the addresses of C functions. In `window.files`, BASE and OLD_BASE plus an offset in the
    file must point to that byte, for all of these blocks. With `ask`, BASE must instead point to a buffer of one block.
    An ADDRESS in `window.old_files` is 0, or must point to the start of that file.

    The kernel stops early after a batch that has left ranges, or that leaves too little room in the chunk for another
    like it. The batch's records may then still have to be written.
    """
    blocks, first, last_first = shared.blocks, number, number
    while number < stop:
        outcome = _encode_block(shared, window, events, read, ask, number)
        if outcome == UNREADABLE:
            return first, number, UNREADABLE
        if outcome == _MISLED:
            events.counts.fill(0)
            events.elements.fill(0)
            number = first
            continue
        file, scanned = blocks[number, FILE], events.counts[SCANNED]
        number += 1
        if number < stop and blocks[number, FILE] == file and scanned + STRADDLE < batch_bytes:
            following = blocks[number, SIZE] - blocks[number, SKIP] + blocks[number, EXTRA]
            if scanned + following <= MAX_RECORD_BYTES and events.counts[FOUND] < MANY_EVENTS:
                continue
        before, first, last_first = chunk.counts[RECORDS_END], number, first
        pieces = events.pieces[: events.counts[PIECES]]
        has_room = write_records(chunk, events)
        if ask and (events.counts[LEFT] or not has_room):  # a piece may have been left, or may be yet
            origin = start_of(window.batch) - blocks[last_first, START]
            for piece in pieces:
                rebuild_piece(events, piece, origin + shared.regions[piece[REGION], START] + piece[OFFSET])
        added = chunk.counts[RECORDS_END] - before
        window.files[file, PATCH_BYTES] += added
        if not has_room or before + 5 * added // 2 > chunk.counts[ROOM]:
            return last_first, number, NEARLY_FULL
        if events.counts[LEFT]:
            break
    return last_first, number, STOPPED


def signatures() -> list[tuple[Any, tuple[Any, ...]]]:
    """Return each kernel with its argument types, for compiling ahead of time."""
    table, rows, data = np.empty((0, 0), np.int64), np.empty((0, 0), np.uint8), np.empty(0, np.uint8)
    states, window = np.empty(0, np.int8), Window(table, table, data, data)
    shared = Pass(table, table, states, rows, rows, rows, rows, states, np.empty(0, np.uint64))
    arguments = shared, window, OpenChunk.allocate(1, 1), Events.allocate(1, 1), 0, 0, 0, 0, 0
    return [(encode_blocks, tuple(map(encode_blocks.typeof_pyval, arguments)))]
