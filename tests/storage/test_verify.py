"""Hashing many blocks at once gives what the blake3 and xxhash packages give for each."""

import errno
import os

import numpy as np
import pytest
from blake3 import blake3
from xxhash import xxh3_128

from patchswarm.protocol.wire.layout import BLOCK_BYTES
from patchswarm.storage.checkpoint.mapped_files import MappedFiles
from patchswarm.storage.checkpoint.reader import scan
from patchswarm.storage.errors import SourceChangedError
from patchswarm.storage.files import Files
from patchswarm.storage.slots.disk.relayout import copy_regions
from patchswarm.storage.verify import (
    bad_blocks,
    block_checksum,
    block_digest,
    block_digests,
    compare_blocks,
    hash_ranges,
    right_blocks,
)

LIBRARY = {block_digest: blake3, block_checksum: xxh3_128}


@pytest.mark.parametrize("hash_block", LIBRARY)
def test_ranges_hash_as_they_do_one_by_one(hash_block):
    sizes = [0, 1, 240, 241, 1024, 1025, 100_001, 4 << 20, 3]
    data = np.random.default_rng(0).integers(0, 256, max(sizes) + len(sizes), np.uint8)
    found = hash_ranges(data.ctypes.data + np.arange(len(sizes)), sizes, hash_block)
    assert [row.tobytes() for row in found] == [
        LIBRARY[hash_block](data[at : at + size].data).digest() for at, size in enumerate(sizes)
    ]
    assert hash_ranges([], [], hash_block).size == 0


@pytest.mark.parametrize("sizes", [[], [-1], [1, 1]])
def test_sizes_that_do_not_fit_the_addresses_are_refused(sizes):
    data = np.zeros(8, np.uint8)
    with pytest.raises(ValueError, match="for each address"):
        hash_ranges([data.ctypes.data], sizes)


@pytest.fixture
def source(tmp_path):
    rng = np.random.default_rng(1)
    for name, size in {"a": 2 * BLOCK_BYTES + 1, "b": 0, "c": 1000, "d": BLOCK_BYTES + 300_000}.items():
        (tmp_path / name).write_bytes(rng.bytes(size))
    with scan(tmp_path) as scanned:
        yield scanned


def table_of(source, hash_block):
    return b"".join(LIBRARY[hash_block](source.read(*block).data).digest() for block in source.layout.blocks())


@pytest.mark.parametrize("mapped", [False, True])
@pytest.mark.parametrize("hash_block", LIBRARY)
@pytest.mark.parametrize(("threads", "known"), [(1, []), (4, []), (2, [1, 4]), (1, range(6))])
def test_a_table_is_the_same_from_files_and_from_mappings(source, mapped, hash_block, threads, known):
    expected = table_of(source, hash_block)
    width = len(expected) // 6
    read = MappedFiles(source.directory, source.layout, Files(), writable=False) if mapped else source
    marked = b"".join(bytes(width) if at in known else expected[at * width :][:width] for at in range(6))
    assert block_digests(read, threads, dict.fromkeys(known, bytes(width)), hash_block) == marked


def test_exactly_the_damaged_blocks_are_named(source):
    table = bytearray(table_of(source, block_digest))
    table[32 * 2] ^= 1
    table[-1] ^= 1
    assert bad_blocks(source, source.layout, bytes(table), 2) == [2, 5]
    assert compare_blocks(source, list(source.layout.blocks()), bytes(table), 3, 6, map) == [5]


def test_a_file_that_was_cut_short_does_not_hash_as_zeros(source):
    source.read(0, 0, 1)
    os.truncate(source.directory / "a", BLOCK_BYTES + 5)
    with pytest.raises(SourceChangedError, match=f"ends at byte {BLOCK_BYTES + 5}"):
        block_digests(source, 1)


def test_a_failed_read_does_not_hash_as_zeros(source):
    with source.opened(0) as fd, (source.directory / "a").open("ab") as unreadable:
        os.dup2(unreadable.fileno(), fd)
    with pytest.raises(OSError, match="Bad file descriptor"):
        block_digests(source, 1)


@pytest.mark.parametrize("share", [1, 0.3, None])
def test_a_copy_is_complete_even_if_the_kernel_stops_early_or_refuses(source, tmp_path_factory, share):
    class Limited(Files):
        def copy(self, fd, offset, source, source_offset, size):
            if share is None:
                raise OSError(errno.EINVAL, "not on this file system")
            return super().copy(fd, offset, source, source_offset, int(size * share))

    out = tmp_path_factory.mktemp("copy")
    targets = {number: out / file.path for number, file in enumerate(source.layout.files) if file.size}
    copy_regions(Limited(), source, source.layout, targets, 2)
    assert all(path.read_bytes() == (source.directory / path.name).read_bytes() for path in targets.values())
    os.truncate(source.directory / "d", 5)
    with pytest.raises(SourceChangedError):
        copy_regions(Limited(), source, source.layout, targets, 2)


def test_blocks_in_memory_are_kept_only_under_their_own_numbers():
    blocks = [b"zero", b"one", b"two", b"three"]
    digests = b"".join(LIBRARY[block_digest](each).digest() for each in blocks)
    given = {3: b"three", 0: b"zerO", 1: b"two", 2: b"two", 4: b"beyond"}
    assert right_blocks({n: memoryview(data) for n, data in given.items()}, digests) == {3: b"three", 2: b"two"}
    assert right_blocks({}, digests) == {}
