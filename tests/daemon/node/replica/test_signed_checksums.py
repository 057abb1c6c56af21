"""A sharded version's leaf sum notices bytes that changed or moved."""

import numpy as np
import pytest
from golden.protocol_examples import TRANSITION
from msgspec.structs import replace

from patchswarm.daemon.node.replica.building.signed_checksums import cheapest_hash, confirms
from patchswarm.protocol.codec.hashing.leaf_sum import version_sum
from patchswarm.storage.verify import block_checksum, block_sum


def table(blocks):
    return b"".join(block_sum(block.reshape(-1)) for block in blocks)


@pytest.mark.parametrize(
    "damage",
    [
        lambda blocks: blocks ^ (np.arange(blocks.size) == 5000).reshape(blocks.shape),
        lambda blocks: blocks[::-1],
        lambda blocks: blocks[:, ::-1],
        lambda blocks: blocks.transpose(1, 0, 2),
        lambda blocks: blocks[:-1],
    ],
    ids=["one bit", "blocks swapped", "leaves swapped", "leaves swapped between blocks", "a block missing"],
)
def test_only_the_signed_bytes_are_confirmed(damage):
    blocks = np.random.default_rng(0).integers(0, 256, (3, 3, 1024), np.uint8)
    patch = replace(TRANSITION, checksums=b"", leaf_sum=version_sum(table(blocks)))
    assert cheapest_hash(patch, block_checksum) is block_sum
    assert confirms(patch, table(blocks))
    assert not confirms(patch, table(damage(blocks)))
