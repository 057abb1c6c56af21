"""Hash many ranges of memory in one call."""

from __future__ import annotations

from typing import Any, Final

from ..kernels.bits import leaf_kernel
from .blake3 import VALUE_BYTES, blake3_at
from .xxh3 import xxh3_128

CHECKSUM_BYTES: Final = 16


@leaf_kernel
def hash_each(addresses: Any, sizes: Any, scratch: int, out: int) -> None:
    """Hash each range: with BLAKE3 if `scratch` is an address, and with XXH3-128 if it is 0.

    `addresses[i]` must point to `sizes[i]` bytes, `scratch` to `values_bytes` of the largest size, and `out` to 32 or
    16 bytes for each range.
    """
    for number in range(len(addresses)):
        if scratch:
            blake3_at(addresses[number], sizes[number], scratch, out + number * VALUE_BYTES)
        else:
            xxh3_128(addresses[number], sizes[number], out + number * CHECKSUM_BYTES)
