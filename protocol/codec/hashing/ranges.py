"""Hash many ranges of memory in one call."""

from __future__ import annotations

from typing import Any, Final

from ..kernels.bits import leaf_kernel
from .blake3 import VALUE_BYTES, blake3_at
from .xxh3 import xxh3_128

CHECKSUM_BYTES: Final = 16


@leaf_kernel
def hash_each(addresses: Any, sizes: Any, scratch: int, out: int) -> None:
    """Write the hash of each range to `out`: BLAKE3 if `scratch` is an address, and XXH3-128 if it is 0.

    `scratch` has `values_bytes` of the largest range.
    """
    for number in range(len(addresses)):
        if scratch:
            blake3_at(addresses[number], sizes[number], scratch, out + number * VALUE_BYTES)
        else:
            xxh3_128(addresses[number], sizes[number], out + number * CHECKSUM_BYTES)
