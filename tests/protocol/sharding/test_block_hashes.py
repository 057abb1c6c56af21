"""Block digests from partial hashes equal those of the blake3 package."""

import itertools

import numpy as np
import pytest
from blake3 import blake3

from patchswarm.protocol.errors import MessageError
from patchswarm.protocol.sharding.block_hashes import BlockHasher
from patchswarm.protocol.wire.layout import BLOCK_BYTES

SIZES = [0, 1, 63, 64, 65, 1023, 1024, 1025, 2048, 3072, 65536, 100_001]
SIZES += [BLOCK_BYTES // 2, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, BLOCK_BYTES + 1024, 2 * BLOCK_BYTES + 5000]


@pytest.mark.parametrize(("cuts", "unit"), [(0, 1), (1, 1), (7, 1), (300, 1), (9, 512), (40, 1024)])
def test_any_split_between_nodes_gives_the_ordinary_digests(cuts, unit):
    rng = np.random.default_rng(cuts)
    data = rng.integers(0, 256, max(SIZES) + len(SIZES), np.uint8)
    ranges = [[] for _ in range(6)]
    for file, size in enumerate(SIZES):
        points = sorted({0, size, *(rng.integers(0, size + 1, cuts) // unit * unit).tolist()})
        for begin, end in itertools.pairwise(points):
            ranges[rng.integers(6)].append((file, begin, file + begin, end - begin))
    hasher = BlockHasher(SIZES)
    ranks = [hasher.hash(data, each) for each in ranges]

    table = hasher.digests([hasher.merge(ranks[:4]), hasher.merge(ranks[4:]), hasher.merge([])])

    files = [data[file : file + size].tobytes() for file, size in enumerate(SIZES)]
    blocks = [file[at : at + BLOCK_BYTES] for file in files for at in range(0, len(file), BLOCK_BYTES)]
    assert table == b"".join(blake3(block).digest() for block in blocks)


@pytest.mark.parametrize(
    "spans",
    [
        [],
        [(1024, 9000)],
        [(0, 8192)],
        [(0, 100), (101, 9000)],
        [(0, 101), (100, 9000)],
        [(0, 2048), (3072, 9000)],
        [(0, 3072), (2048, 9000)],
        [(0, 9000), (0, 9000)],
    ],
)
def test_gaps_and_overlaps_are_refused(spans):
    hasher, data = BlockHasher([9000]), np.zeros(9000, np.uint8)
    with pytest.raises(MessageError, match="exactly once"):
        hasher.digests([hasher.hash(data, [(0, begin, begin, end - begin)]) for begin, end in spans])
