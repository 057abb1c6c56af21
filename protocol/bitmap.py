"""Represent sets of chunk indexes as integer bitmaps, and convert them to and from ranges.

Integers make set algebra one C call, but each operation copies the whole bitmap, so a loop over single bits is
quadratic. The functions here take linear time; use them instead of such loops.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, TypeVar

from bitarray import bitarray
from bitarray.util import count_n, intervals

K = TypeVar("K")

EVERYTHING: Final = -1
"""Bitmap with every bit set."""


def mask(first: int, last: int) -> int:
    """Bitmap of `first` to `last`, both included."""
    return ((1 << (last - first + 1)) - 1) << first


def bits_of_ranges(ranges: Sequence[tuple[int, int]]) -> int:
    """Return the bitmap of ascending, non-adjacent (first, last) ranges.

    The time is linear in the number of ranges plus the last ordinal, not their product, since a peer chooses both.
    """
    if len(ranges) == 1:
        return mask(*ranges[0])
    bits = bytearray(ranges[-1][1] // 8 + 1 if ranges else 0)
    for first, last in ranges:
        low, high = first // 8, last // 8
        if low == high:
            bits[low] |= mask(first % 8, last % 8)
        else:
            bits[low] |= 0xFF << first % 8 & 0xFF
            bits[low + 1 : high] = b"\xff" * (high - low - 1)
            bits[high] |= 0xFF >> 7 - last % 8
    return int.from_bytes(bits, "little")


def bits_of(ordinals: Iterable[int]) -> int:
    """Return the bitmap with these bits set."""
    listed = list(ordinals)
    if not listed:
        return 0
    bits = bitarray(max(listed) + 1, endian="little")
    bits[listed] = 1
    return int.from_bytes(bits.tobytes(), "little")


def iterate(bitmap: int) -> Iterator[int]:
    """Iterate over the set bits in ascending order."""
    return _array(bitmap).search(1) if bitmap else iter(())


def to_ranges(bitmap: int) -> list[tuple[int, int]]:
    """Return the runs of set bits as ascending, inclusive (first, last) ranges."""
    return [(start, stop - 1) for value, start, stop in intervals(_array(bitmap)) if value] if bitmap else []


def nth(bitmap: int, index: int) -> int:
    """Return the position of the set bit with this index, counted from 0. Raises ValueError if there is none."""
    return count_n(_array(bitmap), index + 1) - 1


def lowest(bitmap: int, count: int) -> int:
    """Return the bitmap with only its `count` lowest set bits."""
    return bitmap if bitmap.bit_count() <= count else bitmap & mask(0, nth(bitmap, count - 1))


def partition(bitmap: int, key: Callable[[int], K], period: int) -> dict[K, int]:
    """Split a bitmap by `key(position)`, which repeats with `period`. Calls `key` at most `period` times."""
    is_tiled = bitmap.bit_count() > period
    groups: dict[K, list[int]] = {}
    for position in range(period) if is_tiled else iterate(bitmap):
        groups.setdefault(key(position), []).append(position)
    parts: dict[K, int] = {}
    for value, positions in groups.items():
        bits, width = bits_of(positions), period
        while is_tiled and width < bitmap.bit_length():
            bits |= bits << width
            width *= 2
        if bits := bits & bitmap:
            parts[value] = bits
    return parts


def _array(bitmap: int) -> bitarray:
    return bitarray(buffer=bitmap.to_bytes((bitmap.bit_length() + 7) // 8, "little"), endian="little")
