"""Hashing many blocks at once gives what the blake3 and xxhash packages give for each."""

import numpy as np
import pytest

from patchswarm.storage.verify import block_checksum, block_digest, hash_ranges

HASHES = [block_digest, block_checksum]


@pytest.mark.parametrize("hash_block", HASHES)
def test_ranges_hash_as_they_do_one_by_one(hash_block):
    sizes = [0, 1, 240, 241, 1024, 1025, 100_001, 4 << 20, 3]
    data = np.random.default_rng(0).integers(0, 256, max(sizes) + len(sizes), np.uint8)
    found = hash_ranges(data.ctypes.data + np.arange(len(sizes)), sizes, hash_block)
    assert [row.tobytes() for row in found] == [hash_block(data[at : at + size]) for at, size in enumerate(sizes)]
    assert hash_ranges([], [], hash_block).size == 0


@pytest.mark.parametrize("sizes", [[], [-1], [1, 1]])
def test_sizes_that_do_not_fit_the_addresses_are_refused(sizes):
    data = np.zeros(8, np.uint8)
    with pytest.raises(ValueError, match="for each address"):
        hash_ranges([data.ctypes.data], sizes)
