"""Keep a sequence of byte strings in a file instead of in memory."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Final

from .. import lookup
from ..files import named

_LENGTH_BYTES: Final = 4


class Spool:
    """An append-only file of length-prefixed entries, which survives the process but not the machine. Thread-safe."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = threading.Lock()

    def append(self, entry: bytes | memoryview, *more: bytes | memoryview) -> None:
        """Add an entry, which `more` continues. Raises NoSpaceError."""
        with self._lock, named(self._path), self._path.open("ab") as file:
            size = len(entry) + sum(memoryview(part).nbytes for part in more)
            file.writelines((size.to_bytes(_LENGTH_BYTES, "little"), entry, *more))

    def __iter__(self) -> Iterator[bytes]:
        """Yield the entries up to the first truncated one."""
        if not lookup.exists(self._path):
            return
        end = self._path.stat().st_size
        with self._path.open("rb") as file:
            while 0 < (size := int.from_bytes(file.read(_LENGTH_BYTES), "little")) <= end - file.tell():
                yield file.read(size)

    def drain(self) -> Iterator[bytes]:
        """Yield the entries from the last to the first, and free the space of each before it is used."""
        if not lookup.exists(self._path):
            return
        starts, end = [0], self._path.stat().st_size
        with self._path.open("r+b") as file:
            while 0 < (size := int.from_bytes(file.read(_LENGTH_BYTES), "little")) <= end - file.tell():
                starts.append(file.seek(size, os.SEEK_CUR))
            for start, end in reversed(list(pairwise(starts))):
                entry = file.read(end - file.seek(start + _LENGTH_BYTES))
                file.truncate(start)
                yield entry

    def clear(self) -> None:
        """Delete all entries."""
        self._path.unlink(missing_ok=True)
