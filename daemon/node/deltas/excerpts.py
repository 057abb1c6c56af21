"""Write some tensors of a version into one unnamed safetensors file, without rebuilding the version's files.

Invariant: every byte of a tensor comes from a block that matches the signed digest table.

Locking: each stream writes one excerpt at a time, which bounds the memory. An engine's ranks ask at once, and share it.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from math import gcd
from pathlib import Path
from typing import IO, Final

from ....protocol.safetensors import encode_header, entry_template, frame_header
from ....protocol.wire.layout import BLOCK_BYTES, Layout, Role
from ....storage.cgroup import free_memory_bytes
from ....storage.errors import NotRetainedError
from ....storage.files import Files, write_at
from ....storage.patch.replay import within_blocks
from ....storage.slots.partial_copy import first_blocks
from ...ipc.errors import AmbiguousTensorError, StorageFailedError, UnknownTensorError, UnknownVersionError
from ...runtime.threads import entered, finish
from ..replica.replica import Replica

_ALIGNMENT: Final = 64
_MAX_ROOM_SHARE: Final = 0.5
"""An excerpt leaves the rest of the free space to the patches that arrive meanwhile."""

_Pieces = dict[int, list[tuple[int, int, int]]]
"""For each block, the start and size of its wanted ranges, and their offsets in the excerpt's data."""


@dataclass
class _Shared:
    file: IO[bytes] | None = None
    readers: int = 0


class Excerpts:
    """The excerpts that readers are waiting for. A file lasts until its last reader has closed it."""

    def __init__(self, replica_of: Callable[[str], Replica]) -> None:
        self._replica_of = replica_of
        self._shared: dict[tuple[str, str, frozenset[str]], _Shared] = defaultdict(_Shared)
        self._writing: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    @asynccontextmanager
    async def open(self, stream: str, manifest: str, tensors: Collection[str]) -> AsyncIterator[int]:
        """Give a descriptor of the excerpt. Raises LocalError."""
        replica, names = self._replica_of(stream), frozenset(tensors)
        shared = self._shared[stream, manifest, names]
        shared.readers += 1
        try:
            async with self._writing[stream]:
                if shared.file is None:
                    shared.file = await _write(replica, bytes.fromhex(manifest), names)
            yield shared.file.fileno()
        finally:
            shared.readers -= 1
            if not shared.readers:
                del self._shared[stream, manifest, names]
                if shared.file is not None:
                    await finish(asyncio.to_thread(shared.file.close))


async def _write(replica: Replica, manifest: bytes, names: frozenset[str]) -> IO[bytes]:
    files, folder = Files(), replica.slots.directory
    try:
        layout, _ = await replica.reader.metadata(manifest)
        header, pieces, size_bytes = await asyncio.to_thread(_arrange, layout, names)
        room_bytes = await asyncio.to_thread(_room_bytes, replica, files)
        if size_bytes > _MAX_ROOM_SHARE * room_bytes:
            raise StorageFailedError(
                f"{folder} has too little space for the tensors: "
                f"they need {size_bytes} of its {room_bytes} free bytes, but half must stay free for patches"
            )
        async with entered(_begun(folder, header)) as file:

            def keep(number: int, block: memoryview) -> None:
                for start, size, offset in pieces[number]:
                    write_at(files, file.fileno(), block[start : start + size], len(header) + offset)

            if missing := await replica.reader.blocks(manifest, pieces, keep, within_site=True):
                raise UnknownVersionError(f"no copy of {replica.stream} at this site can supply block {missing[0]}")
            return os.fdopen(os.dup(file.fileno()), "rb")
    except NotRetainedError as error:
        raise UnknownVersionError(str(error)) from None
    except OSError as error:
        raise StorageFailedError(f"{folder}: cannot write the tensors: {error.strerror}") from None


@contextmanager
def _begun(folder: Path, header: bytes) -> Iterator[IO[bytes]]:
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        os.fchmod(file.fileno(), 0o444)  # an engine of another user opens it again, through its own descriptor
        write_at(Files(), file.fileno(), memoryview(header), 0)
        yield file


def _room_bytes(replica: Replica, files: Files) -> int:
    memory_bytes = free_memory_bytes() if files.is_in_memory(replica.slots.directory) else None
    return min(each for each in (replica.slots.free_bytes(), memory_bytes) if each is not None)


def _arrange(layout: Layout, names: frozenset[str]) -> tuple[bytes, _Pieces, int]:
    """Return the excerpt's header, the ranges of blocks that make up its data, and the data's size."""
    wanted = [each for each in layout.placed() if each.region.role is Role.TENSOR and each.region.name in names]
    if unknown := names.difference(each.region.name for each in wanted):
        raise UnknownTensorError(f"the version has no tensor {min(unknown)[:200]!r}")
    if len(wanted) > len(names):
        raise AmbiguousTensorError("some of these tensors are in several files of the version")
    wanted.sort(key=lambda each: -gcd(each.region.size, _ALIGNMENT))  # this aligns every tensor
    pieces: _Pieces = defaultdict(list)
    firsts, entries, end = layout.derived(first_blocks), [], 0
    for each in wanted:
        region = each.region
        entries.append(entry_template(region.name, region.dtype, region.shape) % (end, end + region.size))
        for file, offset, size in within_blocks(each.file, each.offset, region.size):
            pieces[firsts[file] + offset // BLOCK_BYTES].append((offset % BLOCK_BYTES, size, end))
            end += size
    return frame_header(encode_header("".join(entries)), _ALIGNMENT), pieces, end
