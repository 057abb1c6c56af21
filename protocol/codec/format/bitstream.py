"""Write and read the two bit streams of a sparse record.

Events (changed elements) are ordered by band and alternate between the streams, so that the CPU can overlap two table
lookups. Bits fill each byte from the low end. An event is a Huffman code, the gap's raw bits and the step's raw bits.
The escape code is followed first by the gap bucket and the step class.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from ..kernels.bits import kernel, leaf_kernel, load_word, store_word
from .huffman import CODE_BITS, ENTRY_ESCAPE, ENTRY_RARE, ESCAPE, ESCAPE_GAP_BITS, STEP_CLASSES, gap_bucket, step_class
from .short_events import FOUND_AT_ONCE, expand_codes, find_codes, new_group

_FEW_EVENTS: Final = 16


@kernel
def write_events(counts: Any, gaps: Any, steps: Any, codes: Any, class_bits: Any, out: Any) -> Any:
    """Write a record's events, sorted by band, to two bit streams. Return the length of each in bits.

    The first stream begins at the start of `out` (uint8) and the second in its middle. Each half needs 13 bytes per
    event in it, and 16 more. `counts` (bands,) int64 has the events per band, `gaps` (uint32) and `steps` (unsigned)
    have an entry per event, and `codes` (bands, 8193) comes from `build_encoder`.
    """
    one = np.uint64(1)
    away = np.int64(64 - 8 * steps.itemsize)
    held = np.uint64(0)
    bits = np.int64(0)  # in `held`, below 8 between events
    at = np.int64(0)
    middle = np.int64(out.size >> 1)
    other_held = np.uint64(0)
    other_bits = np.int64(0)
    other_at = middle
    j = np.uint64(0)
    for c in range(counts.size):
        for _ in range(counts[c]):
            gap = np.int64(gaps[j])
            step = (np.int64(steps[j]) << away) >> away
            j += one
            bucket = gap_bucket(gap)
            kind = step_class(step)
            code = np.int64(codes[c, np.uint64(bucket * STEP_CLASSES + kind)])
            nb = bucket >> 1
            nv = kind >> 1
            raw_gap = np.uint64(gap + 2) & ((one << np.uint64(nb)) - one)
            raw_step = np.uint64(abs(step)) & ((one << np.uint64(nv)) - one)
            if code and nb + nv <= 44:
                length = code >> 16
                both = raw_gap | (raw_step << np.uint64(nb))
                held |= (np.uint64(code & 0xFFFF) | (both << np.uint64(length))) << np.uint64(bits)
                bits += length + nb + nv
            else:
                if code:
                    held |= np.uint64(code & 0xFFFF) << np.uint64(bits)
                    bits += code >> 16
                else:
                    code = np.int64(codes[c, ESCAPE])
                    pair = np.uint64(bucket | (kind << ESCAPE_GAP_BITS))
                    held |= (np.uint64(code & 0xFFFF) | (pair << np.uint64(code >> 16))) << np.uint64(bits)
                    bits += (code >> 16) + ESCAPE_GAP_BITS + class_bits
                store_word(out, at, held)
                at += bits >> 3
                held >>= np.uint64(bits & ~7)
                bits = (bits & 7) + nb
                held |= raw_gap << np.uint64(bits - nb)
                low = min(nv, 24)  # a step's raw bits may not fit the same word: 24 first, then the other 39
                for part in (low, nv - low):
                    store_word(out, at, held)
                    at += bits >> 3
                    held >>= np.uint64(bits & ~7)
                    bits &= 7
                    held |= (raw_step & ((one << np.uint64(part)) - one)) << np.uint64(bits)
                    raw_step >>= np.uint64(part)
                    bits += part
            store_word(out, at, held)
            at += bits >> 3
            held >>= np.uint64(bits & ~7)
            bits &= 7
            held, other_held = other_held, held
            bits, other_bits = other_bits, bits
            at, other_at = other_at, at
    store_word(out, at, held)
    store_word(out, other_at, other_held)
    if at >= middle:  # an odd number of events
        at, other_at = other_at, at
        bits, other_bits = other_bits, bits
    return at * 8 + bits, (other_at - middle) * 8 + other_bits


@leaf_kernel
def read_events(
    data: Any, split: Any, size: Any, counts: Any, entries: Any, class_bits: Any, limit: Any, ranks: Any, steps: Any
) -> Any:
    """Read a record's events, sorted by band: each one's rank within its band to `ranks`, and its step to `steps`.

    `data` (uint8) holds the `size` bytes of both streams and 32 bytes of padding. The second stream begins at byte
    `split`. `counts` (bands,) has the events per band, and `entries` (bands, 4096) comes from `build_decoder`. Returns
    False if a stream ends early, has an invalid code, or reaches a rank of `limit`.
    """
    one = np.uint64(1)
    at = np.int64(0)
    end = np.int64(split) * 8
    other_at = end
    other_end = np.int64(size) * 8
    j = np.uint64(0)
    group, next_group = new_group(), 0
    for c in range(counts.size):
        rank = np.int64(-1)
        table = entries[c]
        stop = j + np.uint64(counts[c])
        while j < stop:
            done, left = np.int64(j), np.int64(stop - j)
            if done >= next_group and left > _FEW_EVENTS:  # one is left for the code below, which checks the rank
                count, at, other_at = find_codes(data, table, at, end, other_at, other_end, left - 1, group)
                rank = expand_codes(group, count, rank, ranks[done:], steps[done:])
                j, next_group = j + np.uint64(count), done + count + (FOUND_AT_ONCE if count else _FEW_EVENTS)
            if at >= end:
                return False
            word = load_word(data, at >> 3) >> np.uint64(at & 7)
            entry = np.int64(table[word & np.uint64((1 << CODE_BITS) - 1)])
            whole = entry & 0xFF
            word >>= np.uint64((entry >> 8) & 15)
            bucket = (entry >> 12) & 63
            kind = (entry >> 18) & 127
            if entry & ENTRY_RARE:
                if whole == 0:
                    return False
                at += (entry >> 8) & 15
                if entry & ENTRY_ESCAPE:
                    pair = np.int64(word & np.uint64((1 << (ESCAPE_GAP_BITS + 7)) - 1))
                    bucket = pair & ((1 << ESCAPE_GAP_BITS) - 1)
                    kind = (pair >> ESCAPE_GAP_BITS) & ((1 << class_bits) - 1)
                    at += ESCAPE_GAP_BITS + class_bits
                word = load_word(data, min(at >> 3, size)) >> np.uint64(at & 7)
                whole = (bucket >> 1) + (kind >> 1)
                far = at + (bucket >> 1)
                low = load_word(data, min(far >> 3, size)) >> np.uint64(far & 7)
                high = load_word(data, min((far + 32) >> 3, size)) >> np.uint64(far & 7)
                raw = (low & np.uint64(0xFFFFFFFF)) | (high << np.uint64(32))
            else:
                raw = word >> np.uint64(bucket >> 1)
            nb = np.uint64(bucket >> 1)
            leading = one << np.uint64(kind >> 1)
            gap = ((2 | (bucket & 1)) << (bucket >> 1)) + np.int64(word & ((one << nb) - one)) - 2
            step = np.int64(leading | (raw & (leading - one)))
            at += whole
            rank += 1 + gap
            if rank >= limit:
                return False
            negative = kind & 1
            ranks[j] = rank
            steps[j] = (step ^ -negative) + negative
            j += one
            at, other_at = other_at, at
            end, other_end = other_end, end
    return at <= end and other_at <= other_end
