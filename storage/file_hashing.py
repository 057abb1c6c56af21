"""Read and hash consecutive blocks of an open file in one call without the GIL.

The file is read with pread(2), one cache-sized tile at a time, so an I/O error or an early end is reported. A mapping
would show zeros instead.
"""

from __future__ import annotations

from mmap import PAGESIZE
from typing import Any, Final

import numpy as np
from numba import types as numba_types
from numpy.typing import NDArray

from ..protocol.codec.hashing.blake3 import LEAF_BYTES, VALUE_BYTES, blake3_join, blake3_leaves, values_bytes
from ..protocol.codec.kernels.bits import leaf_kernel
from ..protocol.codec.kernels.memory import address_of
from ..protocol.wire.layout import BLOCK_BYTES

_TILE_BYTES: Final = 256 << 10

types: Any = numba_types
_pread = types.ExternalFunction("pread", types.int64(types.int32, types.int64, types.int64, types.int64))


def file_digests(fd: int, offset: int, size: int) -> NDArray[np.uint8]:
    """Return the BLAKE3 digests (n, 32) of the blocks in a range of a file, up to the first that cannot be read."""
    memory = np.empty(_TILE_BYTES + PAGESIZE, np.uint8)
    tile = address_of(memory) + -address_of(memory) % PAGESIZE  # the kernel copies fastest to a page boundary
    values = np.empty((BLOCK_BYTES // LEAF_BYTES, VALUE_BYTES), np.uint8)
    out = np.empty((-(-size // BLOCK_BYTES), VALUE_BYTES), np.uint8)
    return out[: _hash_blocks(fd, offset, size, BLOCK_BYTES, tile, address_of(values), address_of(out))]


@leaf_kernel
def _hash_blocks(fd: int, offset: int, size: int, block_bytes: int, tile: int, values: int, out: int) -> int:
    """Return how many blocks were hashed before a read failed or came short."""
    done = 0
    for start in range(offset, offset + size, block_bytes):
        length = min(block_bytes, offset + size - start)
        for at in range(0, length, _TILE_BYTES):
            wanted, leaf = min(_TILE_BYTES, length - at), at // LEAF_BYTES
            if _pread(np.int32(fd), tile, wanted, start + at) != wanted:
                return done
            blake3_leaves(tile, wanted, leaf, np.int64(wanted == length), values + leaf * VALUE_BYTES)
        blake3_join(values, values_bytes(length) // VALUE_BYTES, np.int64(1), out + done * VALUE_BYTES)
        done += 1
    return done


def signatures() -> list[tuple[Any, tuple[Any, ...]]]:
    """Return each kernel with its argument types, for compiling ahead of time."""
    return [(_hash_blocks, (types.int64,) * 7)]
