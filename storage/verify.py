"""Hash a version's 4 MiB blocks in parallel and compare them with its signed digest table."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import islice
from types import MappingProxyType
from typing import Final, Protocol

import numpy as np
import numpy.typing as npt
import xxhash
from blake3 import blake3

from ..protocol.codec._blake3 import values_bytes
from ..protocol.codec._hashing import CHECKSUM_BYTES, hash_each
from ..protocol.codec._memory import address_of
from ..protocol.ids import digest
from ..protocol.wire.layout import Layout
from .errors import StorageError

DIGEST_BYTES: Final = 32
RUN_BLOCKS: Final = 16  # for one thread in one go

_LEAD_RUNS: Final = 64
PIECE_BYTES: Final = 1 << 19
"""What is hashed in one go: a core's own cache holds it."""

_LINE_BYTES: Final = 64

Block = tuple[int, int, int]
"""File, offset, size."""

Hash = Callable[[Sequence[Block]], list[bytes]]
Spread = Callable[[Hash, Iterable[Sequence[Block]]], Iterable[list[bytes]]]
"""`map`, over threads or not."""

_Bytes = npt.NDArray[np.uint8]
BlockHash = Callable[[_Bytes], bytes]
"""`block_digest` or `block_checksum`."""


class ByteSource(Protocol):
    """Where a version's bytes can be read: one of our slots, or a foreign checkpoint."""

    @property
    def layout(self) -> Layout:
        """The layout that file numbers refer to."""

    def read(self, file: int, offset: int, size: int) -> _Bytes:
        """`size` bytes of a file, as uint8. Raises StorageError when they are not there any more."""


def block_digest(data: _Bytes) -> bytes:
    """BLAKE3 of contiguous uint8 that come from memory: 32 bytes.

    BLAKE3 reads sixteen places a kilobyte apart at once, which no processor's prefetching follows. Each piece is looked
    through from one end to the other first, and is in the cache then.
    """
    hasher = blake3()
    for at in range(0, len(data), PIECE_BYTES):
        piece = data[at : at + PIECE_BYTES]
        np.count_nonzero(piece[::_LINE_BYTES])
        hasher.update(piece.data)
    return hasher.digest()


def block_checksum(data: _Bytes) -> bytes:
    """Return XXH3-128 of contiguous uint8: 16 bytes. It detects damage, but not forgery."""
    hasher = xxhash.xxh3_128()
    hasher.update(data.data)  # unlike the one-shot function, this releases the GIL
    return hasher.digest()


def hash_ranges(addresses: npt.ArrayLike, sizes: npt.ArrayLike, hash_block: BlockHash = block_digest) -> _Bytes:
    """Hash n ranges of memory in one call without the GIL. The caller keeps the memory alive.

    Returns uint8 of shape (n, 32) for `block_digest`, and (n, 16) for `block_checksum`.
    """
    starts, lengths = (np.require(each, np.int64, ("C", "W")) for each in (addresses, sizes))
    if starts.ndim != 1 or starts.shape != lengths.shape or lengths.min(initial=0) < 0:
        raise ValueError("expected one size of at least 0 for each address")
    if hash_block not in (block_digest, block_checksum):
        raise ValueError("the hash must be block_digest or block_checksum")
    secure = hash_block is block_digest
    scratch = np.empty(values_bytes.py_func(int(lengths.max(initial=0))) if secure else 0, np.uint8)
    out = np.empty((len(starts), DIGEST_BYTES if secure else CHECKSUM_BYTES), np.uint8)
    hash_each(starts, lengths, address_of(scratch) if secure else 0, address_of(out))
    return out


@contextmanager
def hashers(threads: int) -> Iterator[Spread]:
    """Threads to hash in; the caller's own when it is one, because handing over costs some percent."""
    if threads == 1:
        yield map
        return
    with ThreadPoolExecutor(threads, thread_name_prefix="hash") as pool:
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
    others = (block for number, block in enumerate(source.layout.blocks()) if number not in known)
    with hashers(threads) as spread:
        found = _digests(source, others, spread, hash_block)
        return b"".join(known.get(number) or next(found) for number, _ in enumerate(source.layout.blocks()))


def bad_blocks(source: ByteSource, layout: Layout, digests: bytes, threads: int) -> list[int]:
    """Numbers of the blocks of `layout` in which `source` differs from a digest table.

    `source` has the same layout, or one with the same file numbers. Raises StorageError for a table of wrong length.
    """
    blocks = checked_blocks(layout, digests)
    with hashers(threads) as spread:
        return compare_blocks(source, blocks, digests, 0, len(blocks), spread)


def checked_blocks(layout: Layout, digests: bytes) -> list[Block]:
    """All blocks of a layout. Raises StorageError for a digest table of another length."""
    blocks = list(layout.blocks())
    if len(digests) != len(blocks) * DIGEST_BYTES:
        raise StorageError(f"digest table of {len(digests)} bytes does not fit a version of {len(blocks)} blocks")
    return blocks


def compare_blocks(
    source: ByteSource, blocks: Sequence[Block], digests: bytes, first: int, last: int, spread: Spread
) -> list[int]:
    """Numbers of the blocks from `first` up to `last` in which `source` differs from a digest table."""
    found = _digests(source, iter(blocks[first:last]), spread)
    return [
        number for number, each in enumerate(found, first) if each != digests[number * DIGEST_BYTES :][:DIGEST_BYTES]
    ]


def good_block(name: bytes, number: int, sources: Iterable[Callable[[int], bytes | None]]) -> bytes | None:
    """Block `number` from the first source whose bytes hash to `name`, or None."""
    for source in sources:
        data = source(number)
        if data is not None and digest(data) == name:
            return data
    return None


def _digests(
    source: ByteSource, blocks: Iterator[Block], spread: Spread, hash_block: BlockHash = block_digest
) -> Iterator[bytes]:
    def hash_run(run: Sequence[Block]) -> list[bytes]:
        # One block at a time: foreign sources read each into memory of its own.
        return [hash_block(source.read(*block)) for block in run]

    while runs := [run for _ in range(_LEAD_RUNS) if (run := list(islice(blocks, RUN_BLOCKS)))]:
        for found in spread(hash_run, runs):
            yield from found
