"""Hash a version's 4 MiB blocks in parallel and compare them with its signed digest table."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from itertools import pairwise
from types import MappingProxyType
from typing import Final, Protocol, runtime_checkable

import numpy as np
import numpy.typing as npt
import xxhash

from ..protocol.codec.hashing.blake3 import values_bytes
from ..protocol.codec.hashing.leaf_sum import block_sums
from ..protocol.codec.hashing.ranges import CHECKSUM_BYTES, hash_each
from ..protocol.codec.kernels.memory import address_of
from ..protocol.ids import digest
from ..protocol.wire.layout import Layout
from .activity import TrackedPool
from .block_table import block_table
from .errors import StorageError
from .file_hashing import file_digests
from .parallel import for_each

DIGEST_BYTES: Final = 32
_RUNS_PER_THREAD: Final = 8
"""Runs per thread for a large model. Each run costs time under the GIL, but several balance the threads' load."""

RUN_BLOCKS: Final = 16
"""The most blocks that one thread hashes in one call."""


Block = tuple[int, int, int]
"""File, offset, size."""

Hash = Callable[[Sequence[Block]], list[bytes]]
Spread = Callable[[Hash, Iterable[Sequence[Block]]], Iterable[list[bytes]]]
"""A function like `map`, which may use several threads."""

_Bytes = npt.NDArray[np.uint8]
_Blocks = npt.NDArray[np.int64]
"""One row of file, offset and size for each block."""

BlockHash = Callable[[_Bytes], bytes]
"""`block_digest`, `block_checksum` or `block_sum`."""


class ByteSource(Protocol):
    """A source of a version's bytes: a slot, or a checkpoint outside the slots."""

    @property
    def layout(self) -> Layout:
        """The layout that file numbers refer to."""

    def read(self, file: int, offset: int, size: int) -> _Bytes:
        """`size` bytes of a file, as uint8. Raises StorageError when they are not there any more."""


@runtime_checkable
class FileSource(ByteSource, Protocol):
    """A `ByteSource` whose files are not mapped, and can be read without a copy in Python."""

    def opened(self, file: int) -> AbstractContextManager[int]:
        """Lend a descriptor of a file. Where reading it fails, `read` raises the error that explains why."""


def block_digest(data: _Bytes) -> bytes:
    """Return the BLAKE3 digest of a uint8 array: 32 bytes."""
    data = np.ascontiguousarray(data)
    return hash_ranges([address_of(data)], [data.nbytes]).tobytes()


def block_checksum(data: _Bytes) -> bytes:
    """Return XXH3-128 of contiguous uint8: 16 bytes. It detects damage, but not forgery."""
    hasher = xxhash.xxh3_128()
    hasher.update(data.data)  # unlike the one-shot function, this releases the GIL
    return hasher.digest()


def block_sum(data: _Bytes) -> bytes:
    """Return the leaf sum of a block of uint8: 16 bytes. It detects damage, but not forgery."""
    data = np.ascontiguousarray(data)
    return hash_ranges([address_of(data)], [data.nbytes], block_sum).tobytes()


def hash_ranges(addresses: npt.ArrayLike, sizes: npt.ArrayLike, hash_block: BlockHash = block_digest) -> _Bytes:
    """Hash n ranges of memory in one call without the GIL. The caller keeps the memory alive.

    Returns uint8 of shape (n, 32) for `block_digest`, and (n, 16) for `block_checksum` and `block_sum`.
    """
    starts, lengths = (np.require(each, np.int64, ("C", "W")) for each in (addresses, sizes))
    if starts.ndim != 1 or starts.shape != lengths.shape or lengths.min(initial=0) < 0:
        raise ValueError("expected one size of at least 0 for each address")
    if hash_block is block_sum:
        return block_sums(starts, lengths)
    if hash_block not in (block_digest, block_checksum):
        raise ValueError("the hash must be block_digest, block_checksum or block_sum")
    secure = hash_block is block_digest
    scratch = np.empty(values_bytes.py_func(int(lengths.max(initial=0))) if secure else 0, np.uint8)
    out = np.empty((len(starts), DIGEST_BYTES if secure else CHECKSUM_BYTES), np.uint8)
    hash_each(starts, lengths, address_of(scratch) if secure else 0, address_of(out))
    return out


@contextmanager
def hashers(threads: int) -> Iterator[Spread]:
    """Yield a `map` that runs in `threads` threads. For one, use the caller's, since a hand-off costs a few percent."""
    if threads == 1:
        yield map
        return
    with TrackedPool(threads, thread_name_prefix="hash") as pool:
        yield pool.map


def block_digests(
    source: ByteSource,
    threads: int,
    known: Mapping[int, bytes] = MappingProxyType({}),
    hash_block: BlockHash = block_digest,
) -> bytes:
    """The digest table of what `source` holds: 32 bytes for each block, in the order of `Layout.blocks`.

    Blocks whose digest is `known`, by number, are not read.
    """
    count = len(block_table(source.layout))
    numbers = np.setdiff1d(np.arange(count), np.fromiter(known, np.int64, len(known)), assume_unique=True)
    found = hash_blocks(source, numbers, threads, hash_block)
    if not known:
        return found.tobytes()
    given = np.frombuffer(b"".join(known.values()), np.uint8).reshape(len(known), -1)
    table = np.empty((count, given.shape[1]), np.uint8)
    table[list(known)], table[numbers] = given, found.reshape(-1, given.shape[1])
    return table.tobytes()


def hash_blocks(
    source: ByteSource, numbers: npt.ArrayLike, threads: int, hash_block: BlockHash = block_digest
) -> _Bytes:
    """Return the hashes of the blocks with these numbers, one row of uint8 for each. Raises what `source` raises."""
    return _hash_in_threads(source, block_table(source.layout)[np.asarray(numbers, np.int64)], threads, hash_block)


def bad_blocks(source: ByteSource, layout: Layout, digests: bytes, threads: int) -> list[int]:
    """Numbers of the blocks of `layout` in which `source` differs from a digest table.

    `source` has the same layout, or one with the same file numbers. Raises StorageError for a table of wrong length.
    """
    blocks = block_table(layout)
    _check_length(digests, len(blocks))
    return _differing(_hash_in_threads(source, blocks, threads, block_digest), digests, 0)


def checked_blocks(layout: Layout, digests: bytes) -> list[Block]:
    """Return all blocks of a layout. Raises StorageError if the digest table does not have one entry for each."""
    blocks = list(layout.blocks())
    _check_length(digests, len(blocks))
    return blocks


def compare_blocks(
    source: ByteSource, blocks: Sequence[Block], digests: bytes, first: int, last: int, spread: Spread
) -> list[int]:
    """Numbers of the blocks from `first` up to `last` in which `source` differs from a digest table."""
    chosen = blocks[first:last]
    runs = [chosen[at : at + RUN_BLOCKS] for at in range(0, len(chosen), RUN_BLOCKS)]

    def hash_run(run: Sequence[Block]) -> list[bytes]:
        return [_hash_in_threads(source, np.array(run, np.int64), 1, block_digest).tobytes()]

    found = b"".join(part for parts in spread(hash_run, runs) for part in parts)
    return _differing(np.frombuffer(found, np.uint8), digests, first)


def right_blocks(blocks: Mapping[int, memoryview], digests: bytes) -> dict[int, memoryview]:
    """Return those numbered blocks that match a digest table. All are hashed in one call."""
    arrays = [np.frombuffer(data, np.uint8) for data in blocks.values()]
    found = hash_ranges([*map(address_of, arrays)], [*map(len, arrays)]).tobytes()
    return {
        number: data
        for at, (number, data) in zip(range(0, len(found), DIGEST_BYTES), blocks.items(), strict=True)
        if digests.startswith(found[at : at + DIGEST_BYTES], number * DIGEST_BYTES)
    }


def good_block(name: bytes, number: int, sources: Iterable[Callable[[int], bytes | None]]) -> bytes | None:
    """Return block `number` from the first source in which it hashes to `name`, or None."""
    for source in sources:
        data = source(number)
        if data is not None and digest(data) == name:
            return data
    return None


def _check_length(digests: bytes, blocks: int) -> None:
    if len(digests) != blocks * DIGEST_BYTES:
        raise StorageError(f"digest table of {len(digests)} bytes does not fit a version of {blocks} blocks")


def _differing(found: _Bytes, digests: bytes, first: int) -> list[int]:
    """Return the numbers of the blocks whose digests, from block `first` on, are not those in the table."""
    expected = np.frombuffer(digests, np.uint8, found.size, first * DIGEST_BYTES)
    wrong = (found.reshape(-1) != expected).reshape(-1, DIGEST_BYTES).any(axis=1)
    return [first + int(number) for number in np.flatnonzero(wrong)]


def _hash_in_threads(source: ByteSource, blocks: _Blocks, threads: int, hash_block: BlockHash) -> _Bytes:
    """Cut the blocks into runs that are contiguous in one file, and hash each run in one call."""
    if not len(blocks):
        return np.empty((0, CHECKSUM_BYTES if hash_block in (block_checksum, block_sum) else DIGEST_BYTES), np.uint8)
    files, offsets, sizes = blocks.T
    each = -(-len(blocks) // threads)
    starts = np.arange(len(blocks)) % max(min(RUN_BLOCKS, each), each // _RUNS_PER_THREAD) == 0
    starts[1:] |= (files[1:] != files[:-1]) | (offsets[1:] != offsets[:-1] + sizes[:-1])
    runs = [blocks[first:last] for first, last in pairwise([*np.flatnonzero(starts).tolist(), len(blocks)])]
    hash_run, found = _run_hasher(source, hash_block), {}

    def work(number: int) -> None:
        found[number] = hash_run(runs[number])

    for_each(work, range(len(runs)), threads)
    return np.concatenate([found[number] for number in range(len(runs))])


def _run_hasher(source: ByteSource, hash_block: BlockHash) -> Callable[[_Blocks], _Bytes]:
    if isinstance(source, FileSource):
        if hash_block is block_digest:
            return partial(_hash_file, source)
    elif hash_block in (block_digest, block_checksum, block_sum):
        return partial(_hash_memory, source, hash_block)
    return partial(_hash_singly, source, hash_block)


def _hash_memory(source: ByteSource, hash_block: BlockHash, run: _Blocks) -> _Bytes:
    file, offset, size = _extent(run)
    data = np.ascontiguousarray(source.read(file, offset, size))
    if data.nbytes != size:
        raise StorageError(f"read {data.nbytes} of {size} bytes from {source.layout.files[file].path}")
    return hash_ranges(run[:, 1] + (address_of(data) - offset), run[:, 2], hash_block)


def _hash_file(source: FileSource, run: _Blocks) -> _Bytes:
    file, offset, size = _extent(run)
    with source.opened(file) as fd:
        found = file_digests(fd, offset, size)
    if len(found) < len(run):  # `read` resumes after a short read, and explains a failed one
        return np.concatenate((found, _hash_singly(source, block_digest, run[len(found) :])))
    return found


def _hash_singly(source: ByteSource, hash_block: BlockHash, run: _Blocks) -> _Bytes:
    found = b"".join(hash_block(source.read(*block)) for block in run.tolist())
    return np.frombuffer(found, np.uint8).reshape(len(run), -1)


def _extent(run: _Blocks) -> Block:
    (file, offset, _), (_, last, size) = run[0].tolist(), run[-1].tolist()
    return file, offset, last + size - offset
