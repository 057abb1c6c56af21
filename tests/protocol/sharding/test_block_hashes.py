"""Block digests from partial hashes equal those of the blake3 package."""

import itertools
from functools import partial

import numpy as np
import pytest
import xxhash
from blake3 import blake3

from patchswarm.protocol.codec.hashing.leaf_sum import version_sum
from patchswarm.protocol.errors import MessageError
from patchswarm.protocol.sharding.block_hashes import BlockHasher, PartialHashes
from patchswarm.protocol.sharding.leaf_runs import SUBTREE
from patchswarm.protocol.wire.layout import BLOCK_BYTES
from patchswarm.storage.parallel import in_threads
from patchswarm.storage.verify import block_sum

SIZES = [0, 1, 63, 64, 65, 1023, 1024, 1025, 2048, 3072, 65536, 100_001]
SIZES += [BLOCK_BYTES // 2, BLOCK_BYTES - 1, BLOCK_BYTES, BLOCK_BYTES + 1, BLOCK_BYTES + 1024, 2 * BLOCK_BYTES + 5000]


@pytest.fixture(autouse=True, params=["one window", "many windows"])
def _windows(request, monkeypatch):
    if request.param == "many windows":
        monkeypatch.setattr("patchswarm.protocol.sharding.subtrees._WINDOW", 2)
        monkeypatch.setattr("patchswarm.protocol.sharding.subtrees._SAMPLES", 1)


def specified_sum(blocks):
    """The leaf sum as docs/internals/formats.md defines it."""
    words = [0, 0]
    for number, block in enumerate(blocks):
        for leaf, at in enumerate(range(0, len(block), 1024)):
            term = xxhash.xxh3_128_digest(xxhash.xxh3_128_digest(block[at : at + 1024]) + leaf.to_bytes(8, "little"))
            for word in (0, 1):
                words[word] += (2 * number + 1) * int.from_bytes(term[8 * word :][:8], "little")
    return b"".join((word % 2**64).to_bytes(8, "little") for word in words)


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

    table = hasher.digests(
        [hasher.merge(ranks[:4], partial(in_threads, threads=3)), hasher.merge(ranks[4:]), hasher.merge([])]
    )

    files = [data[file : file + size].tobytes() for file, size in enumerate(SIZES)]
    blocks = [file[at : at + BLOCK_BYTES] for file in files for at in range(0, len(file), BLOCK_BYTES)]
    assert table == b"".join(blake3(block).digest() for block in blocks)
    on_a_host = version_sum(b"".join(block_sum(np.frombuffer(block, np.uint8)) for block in blocks))
    assert hasher.leaf_sum(hasher.merge(ranks)) == on_a_host == specified_sum(blocks)


def test_a_part_without_a_leaf_sum_leaves_the_version_without_one():
    hasher, data = BlockHasher([9000]), np.zeros(9000, np.uint8)
    first, second = hasher.hash(data, [(0, 0, 0, 5000)]), hasher.hash(data, [(0, 5000, 5000, 4000)])
    merged = hasher.merge([first, PartialHashes(second.subtrees, second.edges)])
    assert (hasher.digests([merged]), hasher.leaf_sum(merged)) == (blake3(data).digest(), b"")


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


@pytest.mark.parametrize(
    "rows",
    [
        [*[(0, 0)] * 9, (0, 8)],
        [(0, 3), (3, 5)],
        [(0, 2), (2, 4), (6, 2)],
        [(0, 65535)],
        [(-(2**63), 8), (0, 8), (2**63 - 1, 1)],
    ],
)
def test_subtrees_that_no_block_has_are_refused(rows):
    subtrees = np.array([(*row, 0) for row in rows], SUBTREE).tobytes()
    with pytest.raises(MessageError):
        BlockHasher([8193]).digests([PartialHashes(subtrees, [(8192, b"x")])])


def test_an_edge_that_crosses_a_leaf_is_refused():
    with pytest.raises(MessageError, match="cross"):
        BlockHasher([9000]).merge([PartialHashes(b"", [(1, bytes(1024))])])
