"""Record which bytes of a slot are about to be written, so that an update can be rolled back.

Each entry is a MessagePack array of `Touched`, framed by `log_records`, and precedes the write that it describes.
Only a slot that nothing else could restore syncs its journal. After a reboot every slot is verified anyway.
"""

from __future__ import annotations

import threading
from collections.abc import Generator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated, Final

import msgspec
import numpy as np
import zstandard

from ....protocol.errors import MessageError
from ....protocol.ids import Counter
from ....protocol.wire.serialization import pack, unpack
from ...checkpoint.mapped_files import Bytes
from ...errors import SlotStateError
from ...files import Files, named, read_at, remove_file, write_at
from ...log_records import LIMIT, frame_of, framed, whole_entries
from ...undo_record import bin_header

WHOLE: Final = -1
"""The `Touched.size` of a file that was created, replaced or removed as a whole."""


class Touched(msgspec.Struct, frozen=True, array_like=True):
    """`size` bytes of a file from `offset`, or WHOLE. An in-place update keeps old values in `undo`."""

    path: str
    offset: Counter
    size: Annotated[int, msgspec.Meta(ge=-1, le=2**63 - 1)]
    undo: bytes = b""


_ONE_UNDO: Final = pack([("", 0, 0, None)])[:-1]
"""The encoded prefix of an entry with one item, which ends just before that item's `undo` field."""


def encode_entry(touched: Sequence[Touched]) -> bytes:
    """Bytes of one entry."""
    return framed(pack(list(touched)))


class Journal:
    """An open journal. `append` is thread-safe."""

    def __init__(self, path: Path, files: Files) -> None:
        self.path = path
        self._files = files
        self._lock = threading.Lock()
        self._fd = files.open_write(path)
        self._end = files.fstat(self._fd).st_size

    @property
    def size_bytes(self) -> int:
        """The file's length."""
        return self._end

    def append(self, touched: Sequence[Touched]) -> None:
        """Write one entry; when this returns it survives the process. Raises NoSpaceError."""
        if touched:
            self._write(encode_entry(touched))

    def append_undo(self, *parts: bytes | memoryview) -> None:
        """Like `append` for one item whose `undo` is the joined `parts`. No large part is copied under the GIL."""
        head = _ONE_UNDO + bin_header(sum(memoryview(part).nbytes for part in parts))
        self._write(frame_of(head, *parts) + head, *parts)

    def _write(self, *parts: bytes | memoryview) -> None:
        with self._lock, named(self.path):
            end = self._end
            for data in (memoryview(part).cast("B") for part in parts if len(part)):
                write_at(self._files, self._fd, data, end)
                end += len(data)
            self._end = end

    def sync(self) -> None:
        """Flush the appended entries to disk, so that they survive a power cut."""
        self._files.sync(self._fd)

    def close(self) -> None:
        """Close the file, which is read again only after an abort or a crash."""
        with self._lock:
            fd, self._fd = self._fd, -1
            if fd >= 0:
                with suppress(OSError):  # Linux frees the descriptor even if close fails
                    self._files.close(fd)

    def remove(self) -> None:
        """Close and delete the file."""
        self.close()
        remove_file(self._files, self.path)


def read_journal(path: Path, files: Files) -> list[Touched]:
    """All whole entries of a journal, oldest first; none when there is no journal.

    A torn last entry is skipped, because the write that it describes had not begun.
    """
    found: list[Touched] = []
    try:
        fd = files.open_read(path)
    except FileNotFoundError:
        return found
    try:
        for body in whole_entries(partial(_read, files, fd)):
            found.extend(_decode(body, path))
    finally:
        files.close(fd)
    return found


def read_from(path: Path, start: int, files: Files) -> Generator[tuple[int, list[Touched]], None, None]:
    """Yield the end offset and contents of each whole entry from offset `start` on. Raises OSError."""
    fd, end = files.open_read(path), start
    try:
        for body in whole_entries(lambda offset, size: _read(files, fd, start + offset, size)):
            end += len(framed(b"")) + len(body)
            yield end, _decode(body, path)
    finally:
        files.close(fd)


def read_backwards(path: Path, files: Files) -> Generator[Touched, None, None]:
    """Yield the items of `read_journal` newest first, holding one in memory at a time."""
    try:
        fd = files.open_read(path)
    except FileNotFoundError:
        return
    try:
        sizes = [len(body) for body in whole_entries(partial(_read, files, fd))]
        header_bytes = len(framed(b""))
        end = sum(sizes) + header_bytes * len(sizes)
        for size in reversed(sizes):
            yield from reversed(_decode(bytes(_read(files, fd, end - size, size)), path))
            end -= header_bytes + size
    finally:
        files.close(fd)


def _decode(body: bytes, path: Path) -> list[Touched]:
    try:
        return list(unpack(body, list[Touched], limit=LIMIT))
    except MessageError as error:
        raise SlotStateError(f"{path} has a malformed entry: {error}") from None


def _read(files: Files, fd: int, offset: int, size: int) -> bytearray:
    data = bytearray(size)
    del data[read_at(files, fd, memoryview(data), offset) :]
    return data


def undo_difference(target: Bytes, undo: bytes) -> None:
    """Write the old bytes from an undo record of the first release into `target`.

    The record is zstd of a u32 count, u32 gaps, and the bytes. Raises SlotStateError if it is damaged.
    """
    try:
        raw = zstandard.ZstdDecompressor().decompress(undo, max_output_size=4 + 5 * len(target))
    except zstandard.ZstdError as error:
        raise SlotStateError(f"undo record does not decompress: {error}") from None
    count = int.from_bytes(raw[:4], "little")
    if len(raw) != 4 + 5 * count:
        raise SlotStateError(f"undo record of {len(raw)} bytes does not hold {count} changes")
    where = np.cumsum(np.frombuffer(raw, "<u4", count, 4), dtype=np.int64)
    if count and where[-1] >= len(target):
        raise SlotStateError("undo record reaches outside its range")
    target[where] = np.frombuffer(raw, np.uint8, count, 4 + 4 * count)
