"""The kernels' XXH3 equals the xxhash package's."""

import numpy as np
import pytest
import xxhash

from patchswarm.protocol.codec.hashing import checksum_pair, xxh3
from patchswarm.protocol.codec.kernels.memory import address_of

DATA = np.random.default_rng(0).integers(0, 256, 70_000, np.uint8)


def test_every_length_has_the_digests_of_the_library():
    out = np.empty(16, np.uint8)
    for size in (*range(2200), 4095, 4096, 4097, 65_536, 69_001):
        data = DATA[size % 7 :][:size]
        xxh3.xxh3_128(address_of(data), size, address_of(out))
        assert out.tobytes() == xxhash.xxh3_128_digest(data.data), size
        assert xxh3.xxh3_64(address_of(data), size) == xxhash.xxh3_64_intdigest(data.data), size


def test_an_input_can_be_hashed_in_parts():
    state, out = np.empty(xxh3.STATE_WORDS, np.uint64), np.empty(16, np.uint8)
    for rest in (1, 64, 1024, 5000):
        xxh3.begin(state)
        for at in (0, 2048):
            xxh3.absorb(state, address_of(DATA) + at, 2048)
        xxh3.finish_128(state, address_of(DATA) + 4096, rest, 4096 + rest, address_of(out))
        assert out.tobytes() == xxhash.xxh3_128_digest(DATA[: 4096 + rest].data)


@pytest.mark.parametrize("size", [8, 240, 248, 1024, 1032, 2048, 50_000])
@pytest.mark.parametrize("stride", [8, 1000, 16384])
def test_a_pair_of_checksums_does_not_depend_on_how_it_advances(size, stride):
    data, out = np.random.default_rng(0).integers(0, 256, (2, size), np.uint8), np.empty((2, 16), np.uint8)
    pair, new = np.empty(checksum_pair.PAIR_WORDS, np.int64), data.ctypes.data
    checksum_pair.begin_pair(pair, new, new + size, size)
    for end in range(0, size + 1, stride):
        checksum_pair.advance_pair(pair, new + end)
    checksum_pair.finish_pair(pair, out.ctypes.data, out.ctypes.data + 16)
    assert list(map(bytes, out)) == list(map(xxhash.xxh3_128_digest, data))
