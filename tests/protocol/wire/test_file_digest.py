"""A file's digest is the same whether it comes from the digest table or from the file's bytes."""

import random

import pytest
from support.streams import write_tree

from patchswarm.protocol.wire.file_digest import FileHasher, file_digests
from patchswarm.protocol.wire.layout import BLOCK_BYTES
from patchswarm.storage.checkpoint.reader import scan
from patchswarm.storage.verify import block_digests


@pytest.mark.parametrize("piece", [999_983, 3 * BLOCK_BYTES])
def test_the_table_and_the_bytes_give_the_same_digest(tmp_path, piece):
    tree = {f"f{size}": random.Random(size).randbytes(size) for size in (0, 1, BLOCK_BYTES, 2 * BLOCK_BYTES + 5)}
    with scan(write_tree(tmp_path, tree)) as source:
        expected = file_digests(source.layout, block_digests(source, 1))
    assert len(set(expected.values())) == len(tree)
    for path, data in tree.items():
        hasher = FileHasher()
        for at in range(0, len(data), piece):
            hasher.update(data[at : at + piece])
        assert hasher.hexdigest() == expected[path]
