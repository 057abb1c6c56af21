"""The BLAKE3 kernels agree with the blake3 package."""

import numpy as np
import pytest
from blake3 import blake3

from patchswarm.protocol.codec.hashing.blake3 import LEAF_BYTES, VALUE_BYTES, blake3_join, blake3_leaves

DATA = np.random.default_rng(0).integers(0, 256, (4 << 20) + 8, np.uint8)
GUARD = 0xA5


def digest_of(data, tile_bytes, *, join_tiles):
    """Hash tile by tile, and check that nothing is written beyond the values."""
    root = int(len(data) <= tile_bytes)
    leaves = max(1, -(-len(data) // LEAF_BYTES))
    values, out = np.full((leaves + 8, VALUE_BYTES), GUARD, np.uint8), np.empty(VALUE_BYTES, np.uint8)
    count = 0
    for at in range(0, max(len(data), 1), tile_bytes):
        size, place = min(tile_bytes, len(data) - at), values[count].ctypes.data
        blake3_leaves(data.ctypes.data + at, size, at // LEAF_BYTES, root, place)
        made = max(1, -(-size // LEAF_BYTES))
        if join_tiles:
            blake3_join(place, made, root, place)
        count += 1 if join_tiles else made
    blake3_join(values.ctypes.data, count, 1, out.ctypes.data)
    assert (values[leaves:] == GUARD).all()
    return out.tobytes()


@pytest.mark.extended
def test_every_length_up_to_two_leaves_and_around_every_further_leaf():
    around = [leaves * LEAF_BYTES + more for leaves in range(2, 70) for more in (-64, -1, 0, 1, 64, 65)]
    for size in (*range(2 * LEAF_BYTES), *around):
        data = DATA[size % 7 :][:size]
        assert digest_of(data, 1 << 20, join_tiles=False) == blake3(data.data).digest(), size


@pytest.mark.parametrize(("tile_leaves", "join_tiles"), [(3, False), (64, False), (4, True), (64, True), (4096, True)])
@pytest.mark.parametrize("size", [1, 1024, 1025, 65536, 65537, 3 * 65536 + 1024, (4 << 20) - 1, 4 << 20])
def test_tiles_give_the_digest_of_the_whole(size, tile_leaves, join_tiles):
    data = DATA[1 : 1 + size]
    assert digest_of(data, tile_leaves * LEAF_BYTES, join_tiles=join_tiles) == blake3(data.data).digest()
