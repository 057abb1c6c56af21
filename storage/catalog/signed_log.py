"""Keep a second copy of signed objects and settings in an append-only file beside the catalog.

A publisher that forgot what it signed would reuse a version number. Entries are synced here before they enter the
catalog, which recovers them if it is lost, damaged or restored from an old backup.

    offset  bytes  contents
    0       6      "PSSIGN"
    6       1      format, 1
    7       ...    entries (see `log_records`), each the MessagePack array [what, name, data]

`what` is the kind of a signed object (`name` is its digest), 254 for an object that was forgotten (see `deletion`), or
255 for a setting (`name` is its key in UTF-8). The last entry for a name counts.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final

import msgspec

from ...protocol.errors import MessageError
from ...protocol.wire.serialization import pack, unpack
from ..errors import CatalogError
from ..files import Files, exists, named, read_file, write_at, write_pieces
from ..log_records import LIMIT, framed, whole_entries

FORGOTTEN: Final = 254
SETTING: Final = 255
_MAGIC: Final = b"PSSIGN"
_FORMAT: Final = 1
_MOST_BYTES: Final = 1 << 32
_PIECE_BYTES: Final = 64 * 1024
_START: Final = _MAGIC + bytes((_FORMAT,))

Word = Annotated[int, msgspec.Meta(ge=0, le=255)]


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """One update to an object or a setting."""

    what: Word
    name: bytes
    data: bytes = b""

    @property
    def key(self) -> tuple[bool, bytes]:
        """The entry's identity, as (is a setting, name). Objects and settings have separate namespaces."""
        return self.what == SETTING, self.name


def deletion(name: bytes) -> Entry:
    """Return the entry that deletes an object, even from the catalog.

    An entry with empty `data` is not a deletion, because releases up to 0.4.0 logged those for committed objects too
    after a failed write.
    """
    return Entry(FORGOTTEN, name, b"\x01")


def encode_log(entries: Iterable[Entry]) -> bytes:
    """Bytes of a whole log."""
    return b"".join(_pieces(entries))


def _pieces(entries: Iterable[Entry]) -> Iterator[bytearray]:
    piece = bytearray(_START)
    for each in entries:
        piece += framed(pack(each))
        if len(piece) >= _PIECE_BYTES:
            yield piece
            piece = bytearray()
    yield piece


def decode_log(data: bytes) -> list[Entry]:
    """The entries in a log's bytes, up to the first that is torn or damaged."""
    found: list[Entry] = []
    if data[: len(_START)] == _START:
        bodies = whole_entries(lambda at, size: data[len(_START) + at : len(_START) + at + size])
        with suppress(MessageError):
            found.extend(unpack(body, Entry, limit=LIMIT) for body in bodies)
    return found


class SignedLog:
    """The log at `path`. Not thread-safe: the catalog's lock guards it."""

    def __init__(self, path: Path, files: Files) -> None:
        self.path = path
        self._files = files
        self._fd = -1
        self.size_bytes = 0
        """The size of the log in bytes. It is valid after the first append or replace."""
        self.is_whole = False
        """Whether `read` reached the end of the file. If not, entries appended after the damage are unreadable."""
        self.forgotten: set[bytes] = set()
        """The objects that have a `deletion`.

        It is empty if the log is damaged, since a lost entry may have restored them.
        """

    def read(self) -> dict[tuple[bool, bytes], Entry]:
        """Return the entries before the first damaged one, by key, without forgotten objects.

        A missing log has no entries. Raises CatalogError for a log of a later format.
        """
        self.is_whole, self.forgotten = False, set()
        if not exists(self._files, self.path):
            return {}
        data = read_file(self._files, self.path, limit=_MOST_BYTES)
        if data[: len(_MAGIC)] == _MAGIC and data[len(_MAGIC) : len(_START)] > bytes((_FORMAT,)):
            error = CatalogError(f"{self.path} has a later format: upgrade patchswarm")
            error.later_format = True
            raise error
        entries = decode_log(data)
        self.is_whole = data == encode_log(entries)
        found = {entry.key: entry for entry in entries}
        if self.is_whole:
            self.forgotten = {entry.name for entry in found.values() if entry == deletion(entry.name)}
        return {key: entry for key, entry in found.items() if entry.what != FORGOTTEN}

    def replace(self, entries: Iterable[Entry]) -> int:
        """Durably replace the log with `entries`, and return its size. On NoSpaceError, the old log stays.

        It never holds the whole log. Any thread may compact it, and malloc keeps the peak of each thread's arena.
        """
        self.close()
        self.size_bytes = write_pieces(self._files, self.path, _pieces(entries), sync=True)
        return self.size_bytes

    def append(self, entries: Iterable[Entry], *, sync: bool) -> None:
        """Add to the log; durable with `sync`. Raises NoSpaceError, and may then have added some entries."""
        data = b"".join(framed(pack(each)) for each in entries)
        with named(self.path):
            start = self.end()
            write_at(self._files, self._fd, memoryview(data), start)
            self.size_bytes += len(data)
            if sync:
                self._files.sync(self._fd)

    def end(self) -> int:
        """Open the file if necessary, and return the offset of the next entry."""
        if self._fd < 0:
            with named(self.path):
                self._fd = self._files.open_write(self.path)
            self.size_bytes = self._files.fstat(self._fd).st_size
        return self.size_bytes

    def truncate(self, size_bytes: int) -> None:
        """Durably drop what was appended since `end` returned this size. It needs no free space. Raises OSError."""
        self.size_bytes = size_bytes
        self._files.truncate(self._fd, size_bytes)
        self._files.sync(self._fd)

    def forget_in_place(self, names: Container[bytes]) -> list[bytes]:
        """Overwrite those of these objects that are at the log's end with shorter deletion entries, and return them.

        Raises OSError and NoSpaceError.
        """
        data = read_file(self._files, self.path, limit=_MOST_BYTES)
        entries, deletions = decode_log(data), list[Entry]()
        if data != encode_log(entries):
            return []
        while entries and entries[-1].what not in (SETTING, FORGOTTEN) and entries[-1].name in names:
            deletions.append(deletion(entries.pop().name))
        if deletions:
            self.end()
            self.size_bytes = len(encode_log(entries))
            try:
                self.append(deletions, sync=False)
            finally:
                self.truncate(self.size_bytes)
        return [each.name for each in deletions]

    def close(self) -> None:
        """Close the file."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            self._files.close(fd)
