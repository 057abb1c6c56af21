"""Decode runs of events of fewer than 32 bits each. Nearly all events of a training step are that short.

Only the search for each event's start is serial. Gaps and steps are then cut out of many events at once. A *group* is a
uint32 array with the bits of up to _GROUP_EVENTS events in its first half, and their table entries in its second.
"""

# ruff: noqa: ARG001 - numba needs only the types of an intrinsic's arguments
from __future__ import annotations

from typing import Any, Final

import numpy as np
from llvmlite import ir  # type: ignore[import-untyped]
from numba import types

from ..kernels.bits import cgutils, helper, intrinsic, leaf_kernel, load_word
from ..kernels.memory import array_at, start_of
from .huffman import AT_ONCE, CODE_BITS, ENTRY_RARE

FOUND_AT_ONCE: Final = 4

_GROUP_EVENTS: Final = 512
_LANES: Final = 8
_WORDS: Final = ir.VectorType(ir.IntType(32), _LANES)
_NOT_SHORT: Final = ENTRY_RARE | 0xE0


@intrinsic
def _on_stack(typing_context: Any) -> Any:
    """Return the address of room for a group."""

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> Any:
        return builder.ptrtoint(cgutils.alloca_once(builder, _WORDS, 2 * _GROUP_EVENTS // _LANES), ir.IntType(64))

    return types.int64(), generate


@helper
def new_group() -> Any:
    """Return a group on the calling kernel's stack."""
    return array_at(_on_stack(), 2 * _GROUP_EVENTS, np.uint32)


@helper
def _find_two(data: Any, table: Any, at: Any, group: Any, number: Any) -> Any:
    """Put a stream's next two events at `number` and `number + 2`. Return their bits, and the OR of their entries."""
    mask, word = np.uint64((1 << CODE_BITS) - 1), load_word(data, at >> 3) >> np.uint64(at & 7)
    entry = np.int64(table[word & mask])
    rest = word >> np.uint64(entry & 63)
    following = np.int64(table[rest & mask])
    group[np.uint64(number)], group[np.uint64(number + _GROUP_EVENTS)] = word, entry
    group[np.uint64(number + 2)], group[np.uint64(number + 2 + _GROUP_EVENTS)] = rest, following
    return entry + following & 0xFF, entry | following


@leaf_kernel
def find_codes(data: Any, table: Any, at: Any, end: Any, other_at: Any, other_end: Any, most: Any, group: Any) -> Any:
    """Fill a group with at most `most` events, from the streams that go on at bits `at` and `other_at` of `data`.

    It stops before an event that is not short, and near a stream's end. Returns the number of events, which is even,
    and the next bit of each stream.
    """
    count, most = 0, min(most, _GROUP_EVENTS, min(end - at, other_end - other_at) // AT_ONCE * FOUND_AT_ONCE)
    while count + FOUND_AT_ONCE <= most:
        bits, flags = _find_two(data, table, at, group, count)
        other_bits, other_flags = _find_two(data, table, other_at, group, count + 1)
        if (flags | other_flags) & _NOT_SHORT or bits > AT_ONCE or other_bits > AT_ONCE:
            break
        count, at, other_at = count + FOUND_AT_ONCE, at + bits, other_at + other_bits
    return count, at, other_at


@intrinsic
def _expand(typing_context: Any, words_address: Any, entries_address: Any) -> Any:
    """Replace the bits of _LANES events at one address by their gaps plus 1, and their entries by their steps."""

    def generate(context: Any, builder: Any, signature: Any, args: Any) -> None:
        words, entries = (builder.inttoptr(each, _WORDS.as_pointer()) for each in args)
        entry, one = builder.load(entries, align=4), _WORDS(1)

        def field(shift: int, mask: int) -> Any:
            return builder.and_(builder.lshr(entry, _WORDS(shift)), _WORDS(mask))

        def joined(leading: Any, raw: Any, bits: Any) -> Any:
            return builder.or_(builder.shl(leading, bits), builder.and_(raw, builder.sub(builder.shl(one, bits), one)))

        raw, gap_bits, negative = builder.lshr(builder.load(words, align=4), field(8, 15)), field(13, 31), field(18, 1)
        builder.store(builder.sub(joined(builder.or_(field(12, 1), _WORDS(2)), raw, gap_bits), one), words, align=4)
        size = joined(one, builder.lshr(raw, gap_bits), field(19, 31))
        builder.store(builder.add(builder.xor(size, builder.sub(_WORDS(0), negative)), negative), entries, align=4)

    return types.void(types.int64, types.int64), generate


@leaf_kernel
def expand_codes(group: Any, count: Any, rank: Any, ranks: Any, steps: Any) -> Any:
    """Write the first `count` events of a group, which follow `rank`, and return the last one's rank."""
    for j in range(0, count, _LANES):
        _expand(start_of(group) + 4 * j, start_of(group) + 4 * (_GROUP_EVENTS + j))
    for j in range(count):
        steps[j] = np.int64(np.int32(group[np.uint64(_GROUP_EVENTS + j)]))
    for j in range(count):
        rank += np.int64(group[j])
        ranks[j] = rank
    return rank
