"""Find blocks by their digests in a folder that matches a published version only in part."""

from __future__ import annotations

import contextlib
import operator
import os
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from ...protocol.ids import digest
from ...protocol.wire.layout import BLOCK_BYTES, Layout
from ..errors import FolderStuckError
from ..parallel import for_each
from ..verify import DIGEST_BYTES


class BaseBlocks:
    """The blocks of the files under `directory` that have the name or the size of a file in one of `layouts`.

    Creating it reads those files once. Links are followed, and what cannot be read is left out. All methods block.
    `call(function, *arguments)` makes each access to the directory.
    """

    def __init__(
        self, directory: Path, layouts: Iterable[Layout], threads: int, call: Callable[..., Any] = operator.call
    ) -> None:
        self._call = call
        self._places: dict[bytes, tuple[Path, int]] = {}
        for_each(self._add, call(list, _candidates(directory, layouts)), threads)

    def matching_bytes(self, layout: Layout, digests: bytes) -> int:
        """Return how many bytes of a version are here."""
        blocks = enumerate(layout.blocks())
        return sum(size for block, (_, _, size) in blocks if _entry(digests, block) in self._places)

    def read(self, digests: bytes, block: int) -> bytes | None:
        """Return a verified block of the version with this digest table, or None if it is not here."""
        name = _entry(digests, block)
        data = self._read(self._places[name]) if name in self._places else None
        return data if data is not None and digest(data) == name else None

    def _add(self, place: tuple[Path, int]) -> None:
        if data := self._read(place):
            self._places[digest(data)] = place

    def _read(self, place: tuple[Path, int]) -> bytes | None:
        try:
            data: bytes = self._call(_read, *place)
        except (OSError, FolderStuckError):
            return None
        return data


def _candidates(directory: Path, layouts: Iterable[Layout]) -> Iterator[tuple[Path, int]]:
    files = [file for layout in layouts for file in layout.files]
    paths, sizes = {directory / file.path for file in files}, {file.size for file in files}
    found = set(paths)
    for folder, folders, names in os.walk(directory):
        folders[:] = [name for name in folders if not name.startswith(".")]  # .git has a second copy of every file
        found.update(Path(folder, name) for name in names)
    for path in sorted(found):
        with contextlib.suppress(OSError):
            if path.is_file() and ((size := path.stat().st_size) in sizes or path in paths):
                yield from ((path, offset) for offset in range(0, size, BLOCK_BYTES))


def _read(path: Path, offset: int) -> bytes:
    with path.open("rb") as file:
        file.seek(offset)
        return file.read(BLOCK_BYTES)


def _entry(digests: bytes, block: int) -> bytes:
    return digests[block * DIGEST_BYTES : (block + 1) * DIGEST_BYTES]
