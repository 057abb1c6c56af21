"""Receive, hash, compare and encode the ranks' buffers in one call without the GIL.

All threads of a node wait on one socket, the *queue*. Each message there is a `RUN_REQUEST`, and names a run of batches
in a rank's buffers. The thread that gets it encodes the run into its own open chunk, and tells the rank that the
buffers are free. It returns to Python when that chunk is full, or for work that `take_runs` does not do.
"""

# mypy: allow-untyped-decorators
from __future__ import annotations

import socket
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from ...protocol.codec.decode.batches import first_at_least
from ...protocol.codec.encode.events import (
    ELEMENT_BITS,
    FOUND,
    KIND,
    KINDS,
    LEFT,
    MANY_EVENTS,
    OFFSET,
    PIECES,
    REGION,
    SCANNED,
    SIZE,
    TILE_BYTES,
    Events,
    scan_range,
)
from ...protocol.codec.encode.sparse import PAYLOAD_BYTES, OpenChunk, write_records
from ...protocol.codec.format.record import MAX_RECORD_BYTES
from ...protocol.codec.hashing.checksum_pair import PAIR_WORDS, begin_pair, finish_pair
from ...protocol.codec.hashing.element_sum import sum_ranges
from ...protocol.codec.hashing.leaf_sum import SCRATCH_WORDS
from ...protocol.codec.hashing.xxh3 import xxh3_128
from ...protocol.codec.kernels.bits import kernel, leaf_kernel
from ...protocol.codec.kernels.memory import array_at, copy_bytes, start_of
from ...protocol.sharding.blake3_tree import LEAF_BYTES
from ...protocol.sharding.leaf_runs import SUBTREE, advance_run
from ...protocol.sharding.records import BATCH_BYTES
from ...protocol.wire.layout import BLOCK_BYTES
from ..c_calls import call, fetch_add

MOST_SUBTREES: Final = 32
"""An upper bound of the subtrees of one extent."""

UNMAPPED: Final = -1
"""In `Share.olds`, a stored batch whose address Python has to supply."""

_SUBTREE_BYTES: Final = SUBTREE.itemsize
_REQUEST_BYTES: Final = 32
_SEND_FLAGS: Final = int(socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)

# Columns of a batch: its size, and its rows among the extents.
BYTES, FIRST, END = range(3)

# Columns of an extent, after its REGION, KIND, OFFSET and SIZE. AT is its offset in its BATCH. Its whole leaves begin
# with number LEAF, at RUN_AT in the batch. The bytes before and behind them go to EDGES_AT in `Share.edges`.
AT, BATCH, LEAF, RUN_AT, RUN_BYTES, EDGES_AT = range(4, 10)

# Columns of a rank: its rows among the batches, its buffers, its socket or -1, and its batches that are not encoded.
FIRST_BATCH, BATCHES, BASE, BUFFERS, HANDLE, WAITING = range(6)

# Entries of `Share.counts`. A chunk is full once it covers ENOUGH bytes and has LEAST_PAYLOAD, or else covers MOST.
# With EVERY_RUN, Python sees each run.
SUBTREES_END, ENOUGH, LEAST_PAYLOAD, MOST, EVERY_RUN, IS_ABANDONED = range(6)

# Entries of `Work.cursor`. The first four are the request, whose NUMBER counts the rank's batches.
RANK, BUFFER, COUNT, NUMBER, STAGE, HELD, COVERED, APART, _EXAMINED = range(9)

# What has been done with the request.
IDLE, RECEIVED, _ACCEPTED, _MAPPED, _ENCODED = range(5)

# Why `take_runs` returned.
ENDED, INTERRUPTED, REFUSED, NEEDS_MAPPING, NO_ROOM, LEFT_OVER, RANK_DONE, FULL = range(8)


class Share(NamedTuple):
    """The tables that all threads of a publish use. A thread writes only the rows of the batches that it received."""

    batches: NDArray[np.int64]
    extents: NDArray[np.int64]
    ranks: NDArray[np.int64]
    replies: NDArray[np.uint8]
    """For each buffer, the length and the bytes of the message that frees a run which begins there."""
    counts: NDArray[np.int64]
    olds: NDArray[np.int64]
    """The address of each batch in the share, or 0 if it has none, or UNMAPPED."""
    claims: NDArray[np.int64]
    places: NDArray[np.int64]
    """Each batch's index in its thread's `Work.held`."""
    expected: NDArray[np.uint64]
    checksums: NDArray[np.uint64]
    """The XXH3-128 of each batch's new bytes. `expected` has that of the parent's."""
    sums: NDArray[np.uint64]
    """The element sum of each extent in the share. A batch that is set apart gets those of its new bytes."""
    subtrees: NDArray[np.uint8]
    edges: NDArray[np.uint8]
    busy: NDArray[np.int64]
    """For each rank and buffer, how many accepted runs are in it."""


class Work(NamedTuple):
    """One thread's state and scratch space."""

    cursor: NDArray[np.int64]
    held: NDArray[np.int64]
    """The HELD batches of the open chunk."""
    apart: NDArray[np.int64]
    """The APART batches of the run, for which the share has no intact bytes."""
    saved: NDArray[np.int64]
    """The parts of the events that `_copy_ends` has saved."""
    run: NDArray[np.int64]
    values: NDArray[np.uint32]
    leaf_sum: NDArray[np.uint64]
    scratch: NDArray[np.uint64]
    pair: NDArray[np.int64]

    @classmethod
    def allocate(cls, batches: int) -> Work:
        """Make room for all batches of a share."""
        held, apart = np.empty((2, batches), np.int64)
        saved, run = np.empty(sum(each.size for each in Events.allocate(1, 0)), np.int64), np.empty(3, np.int64)
        values = np.empty((BLOCK_BYTES // LEAF_BYTES // 2, 8), np.uint32)
        leaf_sum, scratch = np.zeros(2 + SCRATCH_WORDS, np.uint64), np.empty(MOST_SUBTREES * _SUBTREE_BYTES, np.uint64)
        cursor, pair = np.zeros(_EXAMINED + 1, np.int64), np.zeros(PAIR_WORDS, np.int64)
        return cls(cursor, held, apart, saved, run, values, leaf_sum, scratch, pair)


@leaf_kernel
def _claim_buffers(share: Any, cursor: Any, change: int) -> Any:
    """Add `change` to the claim counts of the request's buffers, and return the earlier count."""
    before = 0
    for buffer in range(cursor[BUFFER], cursor[BUFFER] + cursor[COUNT]):
        before += fetch_add(start_of(share.busy[cursor[RANK]][buffer:]), change)
    return before


@leaf_kernel
def _accept(share: Any, cursor: Any) -> Any:
    """Claim the request's batches and buffers. Return False unless all are the rank's and have no other claim."""
    if not 0 <= cursor[RANK] < len(share.ranks):
        return False
    rank, count = share.ranks[cursor[RANK]], cursor[COUNT]
    if count < 1 or not (0 <= cursor[BUFFER] <= rank[BUFFERS] - count and 0 <= cursor[NUMBER] <= rank[BATCHES] - count):
        return False
    first, repeats = rank[FIRST_BATCH] + cursor[NUMBER], 0
    for number in range(first, first + count):
        repeats += fetch_add(start_of(share.claims[number:]), 1)
    return repeats + _claim_buffers(share, cursor, 1) == 0


@leaf_kernel
def _same_checksum(one: Any, other: Any) -> Any:
    return one[0] == other[0] and one[1] == other[1]


@leaf_kernel
def _scan(share: Any, work: Any, events: Any, number: int, new: int) -> Any:
    """Record the hashes and the changes of a batch at the address `new`. Return whether its parent is intact.

    The padding is zeroed. Each tile is compared right after it is hashed, while it is in the cache.
    """
    batch, old, scratch = share.batches[number], share.olds[number], start_of(work.scratch)
    begin_pair(work.pair, new, old if old > 0 else new, batch[BYTES])
    for row in range(batch[FIRST], batch[END]):
        extent = share.extents[row]
        start, end = new + extent[AT], new + extent[AT] + extent[SIZE]
        padding = array_at(end, -extent[SIZE] & 7, np.uint8)
        for byte in range(padding.size):
            padding[byte] = 0
        low, edges = new + extent[RUN_AT], start_of(share.edges) + extent[EDGES_AT]
        high = low + extent[RUN_BYTES]
        copy_bytes(edges, start, low - start)
        copy_bytes(edges + low - start, high, end - high)
        work.run[0], work.run[1], work.run[2] = extent[LEAF], low, high - low
        done, out = np.int64(0), scratch
        for at in range(0, extent[SIZE], TILE_BYTES):
            tile, size = start + at, min(TILE_BYTES, extent[SIZE] - at)
            done, out = advance_run(work.run, done, tile + size - low, work.values, work.leaf_sum, work.pair, out)
            if old > 0:
                scan_range(events, extent[REGION], extent[KIND], extent[OFFSET] + at, size, old + tile - new, tile)
        size = out - scratch
        copy_bytes(start_of(share.subtrees) + fetch_add(start_of(share.counts[SUBTREES_END:]), size), scratch, size)
    finish_pair(work.pair, start_of(share.checksums[number]), scratch)
    return old > 0 and _same_checksum(work.scratch, share.expected[number])


@leaf_kernel
def _copy_ends(events: Any, saved: int, is_back: bool) -> None:
    """Save the parts of earlier events that a scan may overwrite to the address `saved`, or restore them from there."""
    counts = events.counts
    for number in range(4):  # the counts go first, because they say which rows are the last
        ends = counts, events.elements, events.pieces[max(counts[PIECES] - 1, 0)], events.left[max(counts[LEFT] - 1, 0)]
        own, size = start_of(ends[number]), 8 * ends[number].size
        copy_bytes(own if is_back else saved, saved if is_back else own, size)
        saved += size


@leaf_kernel
def _sum_batch(share: Any, work: Any, number: int, address: int) -> None:
    """Compute a batch's element sums from all its bytes at `address`."""
    summed = array_at(start_of(work.scratch), 4, np.int64)
    for row in range(share.batches[number, FIRST], share.batches[number, END]):
        extent = share.extents[row]
        summed[0], summed[1] = address + extent[AT], extent[OFFSET]
        summed[2], summed[3] = extent[SIZE], KINDS[extent[KIND], ELEMENT_BITS]
        sum_ranges(summed.reshape(1, 4), share.sums[row : row + 1])


@leaf_kernel
def _examine(share: Any, work: Any, events: Any, number: int, new: int) -> None:
    """Add a batch at the address `new` to the open chunk, or set it apart if its parent is missing or damaged."""
    cursor = work.cursor
    _copy_ends(events, start_of(work.saved), np.bool_(0))
    if _scan(share, work, events, number, new):
        work.held[cursor[HELD]], share.places[number] = number, cursor[HELD]
        cursor[HELD] += 1
        cursor[COVERED] += share.batches[number, BYTES]
    else:
        _copy_ends(events, start_of(work.saved), np.bool_(1))
        _sum_batch(share, work, number, new)
        work.apart[cursor[APART]] = number
        cursor[APART] += 1


@leaf_kernel
def _needs_new_record(share: Any, events: Any, first: int, number: int) -> Any:
    """Return whether the events must be written before a batch of the run that begins with the batch `first`."""
    for earlier in range(first, number):
        # The encoder joins ranges that touch in memory, but a record's segment has to lie within one batch.
        if share.olds[earlier] + share.batches[earlier, BYTES] == share.olds[number]:
            return True
    counts = events.counts
    return counts[SCANNED] + share.batches[number, BYTES] > MAX_RECORD_BYTES or counts[FOUND] >= MANY_EVENTS


@kernel
def take_runs(share: Any, work: Any, chunk: Any, events: Any, queue: int, recv: int, send: int) -> int:
    """Encode runs until there is work for Python, and return which. The next call goes on from `work.cursor`.

    `recv` and `send` are the addresses of those C functions. `queue` is a socket that keeps message boundaries, or -1
    for only the request in the cursor. A rank's BASE must point to its BUFFERS, and `share.replies` needs a row for
    each. After NO_ROOM, the caller writes the events to another chunk. After LEFT_OVER, it encodes `events.left`
    and `work.apart`, while the buffers are still in use.
    """
    cursor, counts = work.cursor, share.counts
    while not counts[IS_ABANDONED]:
        if cursor[STAGE] == IDLE:
            is_large = chunk.counts[PAYLOAD_BYTES] >= counts[LEAST_PAYLOAD] or cursor[COVERED] >= counts[MOST]
            if cursor[COVERED] >= counts[ENOUGH] and is_large:
                return FULL
            size = call(recv, queue, start_of(cursor), _REQUEST_BYTES, 0) if queue >= 0 else 0
            if size != _REQUEST_BYTES:
                return ENDED if size == 0 else INTERRUPTED if size < 0 else REFUSED
        if cursor[STAGE] <= RECEIVED and not _accept(share, cursor):
            return REFUSED
        cursor[STAGE] = max(cursor[STAGE], _ACCEPTED)
        rank = share.ranks[cursor[RANK]]
        first = rank[FIRST_BATCH] + cursor[NUMBER]
        if cursor[STAGE] == _ACCEPTED:
            for number in range(first, first + cursor[COUNT]):
                if share.olds[number] == UNMAPPED:
                    return NEEDS_MAPPING
            cursor[STAGE], cursor[APART], cursor[_EXAMINED] = _MAPPED, 0, 0
        for each in range(cursor[_EXAMINED], cursor[COUNT]):
            if _needs_new_record(share, events, first, first + each) and not write_records(chunk, events):
                return NO_ROOM
            _examine(share, work, events, first + each, rank[BASE] + (cursor[BUFFER] + each) * BATCH_BYTES)
            cursor[_EXAMINED] += 1
        if not write_records(chunk, events):
            return NO_ROOM
        if cursor[STAGE] == _MAPPED and (events.counts[LEFT] or cursor[APART] or counts[EVERY_RUN]):
            cursor[STAGE] = _ENCODED
            return LEFT_OVER
        _claim_buffers(share, cursor, -1)
        if rank[HANDLE] >= 0:  # this fails only if the rank has gone, or has stopped reading
            reply = share.replies[cursor[BUFFER]]
            call(send, rank[HANDLE], start_of(reply) + 1, np.int64(reply[0]), _SEND_FLAGS)
        cursor[STAGE] = IDLE
        if fetch_add(start_of(rank[WAITING:]), -cursor[COUNT]) == cursor[COUNT]:
            return RANK_DONE
    return ENDED


@leaf_kernel
def locate(share: Any, work: Any, starts: Any, positions: Any, order: Any, segments: Any, out: Any) -> bool:
    """Find (region, offset, size) rows in the open chunk's batches. Return False unless each lies within one extent.

    `starts` gives each region a range of positions of its own. `positions` has the extents' starts in rising order,
    and `order` their rows. The four rows of `out` get each segment's extent, its batch's index in `work.held`, its
    offset in that batch, and its address.
    """
    for each in range(len(segments)):
        region, offset, size = segments[each, 0], segments[each, 1], segments[each, 2]
        if not 0 <= region < len(starts):
            return False
        row = order[max(first_at_least(positions, starts[region] + offset + 1) - 1, 0)]
        extent = share.extents[row]
        within, number = offset - extent[OFFSET], extent[BATCH]
        place = share.places[number]
        if extent[REGION] != region or within < 0 or not 0 <= size <= extent[SIZE] - within:
            return False
        if place >= work.cursor[HELD] or work.held[place] != number:
            return False
        at = extent[AT] + within
        out[0, each], out[1, each], out[2, each], out[3, each] = row, place, at, share.olds[number] + at
    return True


@leaf_kernel
def is_reproduced(share: Any, work: Any) -> bool:
    """Return whether the share's bytes of the open chunk's batches have the checksums of the new ones."""
    for place in range(work.cursor[HELD]):
        number = work.held[place]
        xxh3_128(share.olds[number], share.batches[number, BYTES], start_of(work.scratch))
        if not _same_checksum(work.scratch, share.checksums[number]):
            return False
    return True


def signatures() -> list[tuple[Any, tuple[Any, ...]]]:
    """Return each kernel with its argument types, for compiling ahead of time."""
    table, row, data = np.empty((0, 0), np.int64), np.empty(0, np.int64), np.empty(0, np.uint8)
    pairs, sums, replies = np.empty((0, 0), np.uint64), np.empty(0, np.uint64), np.empty((0, 0), np.uint8)
    share = Share(table, table, table, replies, row, row, row, row, pairs, pairs, sums, data, data, table)
    work = Work.allocate(1)
    calls = [
        (take_runs, (share, work, OpenChunk.allocate(1, 1), Events.allocate(1, 1), 0, 0, 0)),
        (locate, (share, work, row, row, row, table, table)),
        (is_reproduced, (share, work)),
    ]
    return [(function, tuple(map(function.typeof_pyval, arguments))) for function, arguments in calls]
