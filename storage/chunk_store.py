"""Store encrypted chunks as files named by their BLAKE3, in 256 subdirectories.

A chunk is written to a temporary file and renamed, so only a power loss can leave a partial one. Chunks found at
start-up are therefore hashed before their first use, and any chunk is hashed again when its last check is TRUST_S old.
If chunks are damaged or another process deletes them, the store reports them through `take_lost`.

A synced chunk stays durable: one thread at a time writes or removes a name, and no unsynced file replaces a good one.

Some removed files are kept and overwritten, which saves allocating their blocks. A recently sent file is not reused,
because the kernel refers to its pages until the peer has acknowledged them.
"""

from __future__ import annotations

import itertools
import math
import os
import threading
import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from ..protocol.ids import MAX_CHUNK_BYTES, digest, short
from .batch_sync import sync_all
from .errors import ChunkCorruptError, ChunkMissingError
from .files import Files, exists, make_folders, named, read_file, remove_file, sync_folder, write_file

_NAME_BYTES: Final = 32
_TEMPORARY: Final = ".new-"
_SPARE: Final = ".spare-"

SPARE_BYTES: Final = 256 * 1024 * 1024
"""The most bytes in spare files, which are removed chunks' files kept for reuse."""

SPARE_SHARE: Final = 100
"""Spare files also take at most 1/SPARE_SHARE of the file system."""

IN_FLIGHT_S: Final = 60.0
"""How long after a send the kernel may still read a chunk's file, so that the file is not reused.

If a slower transfer's file is overwritten, the receiver sees a damaged chunk and requests it again.
"""

TRUST_S: Final = 30.0
"""A chunk is read and sent without hashing for this long after it was written or hashed."""

IDLE_S: Final = 2 * TRUST_S
"""A chunk that is sent to peers is read at least this often."""

AT_HAND_BYTES: Final = 256 * 1024 * 1024
"""This many bytes of the most recently written or read chunks are assumed to be in the page cache."""


@dataclass(frozen=True, slots=True)
class ChunkFile:
    """An open file with a chunk's encrypted bytes. The caller sends from it, and then closes it."""

    descriptor: int
    size: int
    close: Callable[[], None]


class ChunkStore:
    """Encrypted chunks under `root`. Thread-safe. Opening it removes what a crash left half-written."""

    def __init__(self, root: Path, files: Files | None = None) -> None:
        self.may_be_torn = True
        """Whether chunks found at start-up are hashed before a sync.

        False on a head, which syncs each chunk before it counts as stored. Hashing its snapshot would delay a publish.
        """
        self._root = root
        self._place = str(root)
        self._files = files or Files()
        self._lock = threading.Lock()
        self._being_changed: set[bytes] = set()
        self._changed = threading.Condition(self._lock)
        self._sizes: dict[bytes, int] = {}
        self._hashed_s: dict[bytes, float] = {}
        self._being_read: Counter[bytes] = Counter()
        self._sent_from_s: dict[bytes, float] = {}
        self._at_hand: OrderedDict[bytes, int] = OrderedDict()  # the last used comes last
        self._at_hand_bytes = 0
        self._used_s: OrderedDict[bytes, float] = OrderedDict()  # those that may be cached, in the same order
        self._spares: list[tuple[str, int]] = []
        self._spare_bytes = 0
        self._total_bytes = 0
        self._lost: set[bytes] = set()
        self._suspect = False  # a chunk was found missing, so others may be
        self._serial = itertools.count()
        make_folders(self._files, root)
        self._spare_limit = min(SPARE_BYTES, self._files.total_bytes(root) // SPARE_SHARE)
        self._folders: dict[str, bool] = {}  # path to "is its own name durable"
        self._recover()

    def _recover(self) -> None:
        for folder in self._files.entries(self._root):
            if not folder.is_folder:
                if folder.name.startswith(_SPARE):
                    remove_file(self._files, self._root / folder.name)
                continue
            self._folders[f"{self._place}/{folder.name}"] = False
            for entry in self._files.entries(self._root / folder.name):
                path = self._root / folder.name / entry.name
                name = _name_of(entry.name)
                if entry.name.startswith(_TEMPORARY):
                    remove_file(self._files, path)
                elif entry.is_file and name is not None and self._path(name) == str(path):
                    self._remember(name, self._files.stat(path).st_size)

    @property
    def root(self) -> Path:
        """The folder that holds the chunks."""
        return self._root

    def add(self, sealed: bytes | memoryview) -> bytes:
        """Store an encrypted chunk that was made here, and return its name. Raises as `put` does."""
        name = digest(sealed)
        self._keep(name, sealed, sync=False)
        return name

    def put(self, name: bytes, sealed: bytes | bytearray | memoryview, *, sync: bool = False) -> None:
        """Store an encrypted chunk. If it is already stored, only `sync` has an effect.

        With `sync`, the chunk is durable when this returns. The head needs that before it signs a record that names the
        chunk. Raises ChunkCorruptError if the bytes do not hash to `name`, and NoSpaceError.
        """
        if digest(sealed) != name:
            raise ChunkCorruptError(f"{len(sealed)} bytes offered as chunk {short(name)} do not match its hash")
        self._keep(name, sealed, sync=sync)

    def _keep(self, name: bytes, sealed: bytes | bytearray | memoryview, *, sync: bool) -> None:
        if len(sealed) > MAX_CHUNK_BYTES:
            raise ChunkCorruptError(f"chunk {short(name)} has {len(sealed)} bytes, over the limit of {MAX_CHUNK_BYTES}")
        self._begin_changing(name)
        try:
            with self._lock:
                is_known = name in self._sizes
                present = is_known and self._is_trusted(name)
                serial = next(self._serial)
            if present and not sync and self._on_disk(name):
                return
            if sync or not (is_known and self._holds(name, sealed)):
                try:
                    self._write(name, sealed, serial, sync=sync)
                except FileNotFoundError:
                    self._reconcile()
                    self._write(name, sealed, serial, sync=sync)
            with self._lock:
                self._remember(name, len(sealed))
                self._hashed_s[name] = time.monotonic()
                self._used(name, len(sealed))
        finally:
            self._end_changing(name)

    def _begin_changing(self, name: bytes) -> None:
        """Become the only thread that writes or removes this chunk. A slow disk could reorder two of them."""
        with self._lock:
            while name in self._being_changed:
                self._changed.wait()
            self._being_changed.add(name)

    def _end_changing(self, name: bytes) -> None:
        with self._lock:
            self._being_changed.remove(name)
            self._changed.notify_all()

    def _holds(self, name: bytes, sealed: bytes | bytearray | memoryview) -> bool:
        try:
            return self.has(name) and read_file(self._files, self._path(name), limit=MAX_CHUNK_BYTES) == bytes(sealed)
        except (OSError, ValueError):
            return False

    def _write(self, name: bytes, sealed: bytes | bytearray | memoryview, serial: int, *, sync: bool) -> None:
        folder = self._folder(name)
        self._make_folder(folder, sync=sync)
        temporary = self._take_spare() or f"{folder}/{_TEMPORARY}{serial}-{short(name)}"
        write_file(self._files, self._path(name), sealed, sync=sync, temporary=temporary)

    def get(self, name: bytes) -> bytes:
        """Return a chunk's encrypted bytes.

        Raises ChunkMissingError, or ChunkCorruptError after removing a damaged chunk.
        """
        path = self._path(name)
        with self._lock:  # before the read, since a good file may replace a torn one meanwhile
            trusted, hashed_s = self._is_trusted(name), self._hashed_s.get(name)
        self._begin_reading(name)
        try:
            data = read_file(self._files, path, limit=MAX_CHUNK_BYTES)
        except FileNotFoundError:
            raise self._vanished(name) from None
        except ValueError:
            data = b""
        finally:
            self._end_reading(name)
        with self._lock:
            trusted = trusted and self._sizes.get(name) == len(data)
        if not trusted and digest(data) != name:
            self._begin_changing(name)
            try:
                if self._hashed_s.get(name) in {None, hashed_s}:  # or it has been stored again
                    self._remove(name)
            finally:
                self._end_changing(name)
            with self._lock:
                self._lost.add(name)
            raise ChunkCorruptError(f"chunk {short(name)} in {path} was torn or damaged; removed: fetch it again")
        with self._lock:
            if name in self._sizes:
                if not trusted:
                    self._hashed_s[name] = time.monotonic()
                self._used(name, len(data))
        return data

    def is_at_hand(self, name: bytes) -> bool:
        """Whether a chunk is verified, and was used so recently that it is probably still in the page cache."""
        with self._lock:
            return name in self._at_hand and self._is_trusted(name)

    def _is_trusted(self, name: bytes) -> bool:
        return time.monotonic() < self._hashed_s.get(name, -math.inf) + TRUST_S

    def open(self, name: bytes) -> ChunkFile:
        """Open a chunk's file for sending, verified as by `get`. Raises as `get` does, and OSError."""
        if not self.is_at_hand(name):
            self.get(name)
        size = self._begin_reading(name)
        try:
            descriptor = self._files.open_read(self._path(name))
        except FileNotFoundError:
            self._end_reading(name)
            raise self._vanished(name) from None
        except OSError:
            self._end_reading(name)
            raise

        def close() -> None:
            self._files.close(descriptor)
            self._end_reading(name)
            with self._lock:
                if name in self._sizes:
                    self._sent_from_s[name] = time.monotonic()

        return ChunkFile(descriptor, size, close)

    def check(self, name: bytes) -> bool:
        """Hash a chunk even if it was verified recently. If it is damaged or missing, remove it and return False."""
        with self._lock:
            self._hashed_s.pop(name, None)
        try:
            self.get(name)
        except (ChunkMissingError, ChunkCorruptError):
            return False
        return True

    def has(self, name: bytes) -> bool:
        """Whether the chunk is here."""
        with self._lock:
            return name in self._sizes

    def size(self, name: bytes) -> int:
        """Return a chunk's encrypted size in bytes. Raises ChunkMissingError."""
        with self._lock:
            return self._size(name)

    def remove(self, name: bytes) -> None:
        """Forget a chunk; no error when it is not here."""
        self._begin_changing(name)
        try:
            self._remove(name)
        finally:
            self._end_changing(name)

    def _remove(self, name: bytes) -> None:
        path = self._path(name)
        with self._lock:
            size = self._sizes.get(name, 0)
            in_flight = time.monotonic() < self._sent_from_s.get(name, -math.inf) + IN_FLIGHT_S
            self._forget(name)
            # Whoever reads it has the file open, and would read what is written over it.
            in_use = in_flight or name in self._being_read
            keeps = size and not in_use and self._spare_bytes + size <= self._spare_limit
            if keeps:
                self._spare_bytes += size
                spare = f"{self._place}/{_SPARE}{next(self._serial)}"
        if not keeps:
            remove_file(self._files, path)
            return
        try:
            self._files.rename(path, spare)
        except OSError:
            with self._lock:
                self._spare_bytes -= size
            remove_file(self._files, path)
            return
        with self._lock:
            self._spares.append((spare, size))

    def free_spares(self) -> None:
        """Delete the spare files that were kept for reuse, to make room on a full file system."""
        while spare := self._take_spare():
            remove_file(self._files, spare)

    def drop_idle_pages(self) -> None:
        """Take the chunks that were not used for IDLE_S out of the page cache."""
        with self._lock:
            since_s = time.monotonic() - IDLE_S
            idle = list(itertools.takewhile(lambda name: self._used_s[name] < since_s, self._used_s))
            for name in idle:
                del self._used_s[name]
        for name in idle:
            with suppress(OSError), open(self._path(name), "rb", buffering=0) as file:  # noqa: PTH123
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def names(self) -> list[bytes]:
        """Names of all chunks here."""
        with self._lock:
            return list(self._sizes)

    @property
    def total_bytes(self) -> int:
        """The total encrypted size of the stored chunks."""
        with self._lock:
            return self._total_bytes

    def sync(self, names: Iterable[bytes]) -> None:
        """Make chunks that were put without `sync` survive a crash of the machine. Raises ChunkMissingError.

        If they `may_be_torn` by an earlier crash, those found at start-up are hashed first, and the torn ones removed.
        """
        names = list(names)
        unread = [name for name in names if self.may_be_torn and name not in self._hashed_s and self.has(name)]
        if torn := [name for name in unread if not self.check(name)]:
            raise ChunkMissingError(f"{len(torn)} chunks in {self._root} were torn or deleted: fetch them again")
        folders = sorted({self._folder(name) for name in names})
        root = [] if all(self._folders.get(folder) for folder in folders) else [self._place]
        try:
            with named(self._root):
                sync_all(self._files, [*map(self._path, names), *folders, *root], sum(map(self.size, names)))
        except FileNotFoundError:
            self._suspect = True
            raise ChunkMissingError(f"new chunks were deleted from {self._root} by another process") from None
        self._folders.update(dict.fromkeys(folders, True))

    def take_lost(self) -> list[bytes]:
        """Return the chunks that were found damaged or deleted since the last call.

        It probes the oldest and the newest chunk, and checks the others only after some chunk was found missing.
        """
        with self._lock:
            probes = [*itertools.islice(self._sizes, 1), *itertools.islice(reversed(self._sizes), 1)]
        if self._suspect or not all(map(self._on_disk, probes)):
            self._reconcile()
        with self._lock:
            lost, self._lost = self._lost, set()
            return [name for name in lost if name not in self._sizes]

    def _reconcile(self) -> None:
        """Recreate the root, and forget the directories and chunks that are gone."""
        self._suspect = False
        if not exists(self._files, self._root):
            self._files.make_folder(self._root)
            sync_folder(self._files, self._root.parent)
        self._folders.clear()
        for name in self.names():
            if not self._on_disk(name):
                with self._lock:
                    if name in self._sizes and not self._on_disk(name):  # it may have been stored again meanwhile
                        self._forget(name)
                        self._lost.add(name)

    def _on_disk(self, name: bytes) -> bool:
        return exists(self._files, Path(self._path(name)))

    def _begin_reading(self, name: bytes) -> int:
        """Protect a chunk's file from reuse, and return its size. Raises ChunkMissingError."""
        with self._lock:  # atomic: a removal comes either before or after
            size = self._size(name)
            self._being_read[name] += 1
        return size

    def _end_reading(self, name: bytes) -> None:
        with self._lock:
            self._being_read[name] -= 1
            if not self._being_read[name]:
                del self._being_read[name]

    def _size(self, name: bytes) -> int:
        size = self._sizes.get(name)
        if size is None:
            raise ChunkMissingError(f"chunk {short(name)} is not in {self._root}: fetch it again")
        return size

    def _take_spare(self) -> str | None:
        with self._lock:
            if not self._spares:
                return None
            path, size = self._spares.pop()
            self._spare_bytes -= size
            return path

    def _folder(self, name: bytes) -> str:
        return f"{self._place}/{name[:1].hex()}"

    def _path(self, name: bytes) -> str:
        return f"{self._folder(name)}/{name.hex()}"

    def _make_folder(self, folder: str, *, sync: bool) -> None:
        durable = self._folders.get(folder)
        if durable is None:
            self._files.make_folder(folder)
        if sync and not durable:
            sync_folder(self._files, self._root)
        self._folders[folder] = sync or bool(durable)

    def _remember(self, name: bytes, size: int) -> None:
        self._total_bytes += size - self._sizes.get(name, 0)
        self._sizes[name] = size

    def _forget(self, name: bytes) -> None:
        self._hashed_s.pop(name, None)
        self._sent_from_s.pop(name, None)
        self._used_s.pop(name, None)
        self._at_hand_bytes -= self._at_hand.pop(name, 0)
        self._total_bytes -= self._sizes.pop(name, 0)

    def _vanished(self, name: bytes) -> ChunkMissingError:
        """Forget a chunk whose file was deleted externally, and return the error to raise."""
        with self._lock:
            if name in self._sizes:
                self._lost.add(name)
                self._suspect = True
            self._forget(name)
        return ChunkMissingError(f"chunk {short(name)} was deleted from {self._path(name)}: fetch it again")

    def _used(self, name: bytes, size: int) -> None:
        self._used_s[name] = time.monotonic()
        self._used_s.move_to_end(name)
        self._at_hand_bytes += size - self._at_hand.pop(name, 0)
        self._at_hand[name] = size
        while self._at_hand_bytes > AT_HAND_BYTES:
            self._at_hand_bytes -= self._at_hand.popitem(last=False)[1]


def _name_of(text: str) -> bytes | None:
    try:
        name = bytes.fromhex(text)
    except ValueError:
        return None
    return name if len(name) == _NAME_BYTES else None
