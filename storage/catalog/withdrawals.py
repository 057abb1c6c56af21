"""Withdraw signed objects by renaming an empty file, when the disk refuses every write to the signed log.

A file system that copies on write needs free space even to overwrite or shorten a file. A rename writes no data.
The file is `catalog.withdrawn`, followed by the start of each withdrawn object's digest in hex. It gets its plain name
back before anything else is stored, so a digest that is stored again is never taken for a withdrawn one.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

from ..files import Files, named, sync_folder

_PREFIX_BYTES: Final = 6
"""The bytes of each digest in the file name, which then has room for 19 objects. A publish signs at most 8."""


class Withdrawals:
    """The file beside the catalog at `path`. Not thread-safe: the catalog's lock guards it. Methods raise OSError."""

    def __init__(self, path: Path, files: Files) -> None:
        self._plain = path.with_suffix(".withdrawn")
        self._files = files
        self._is_clear = False  # known to have its plain name
        self._is_synced = True

    def among(self, digests: Iterable[bytes]) -> set[bytes]:
        """Return the given objects that are withdrawn."""
        listed, width = (self._find() or self._plain).name.removeprefix(self._plain.name), 2 * _PREFIX_BYTES
        prefixes = {listed[at : at + width] for at in range(0, len(listed), width)}
        return {each for each in digests if each[:_PREFIX_BYTES].hex() in prefixes}

    def replace(self, digests: Iterable[bytes]) -> None:
        """Durably replace the set of withdrawn objects. An empty set still creates the file, for a later rename."""
        listed = "".join(sorted(each[:_PREFIX_BYTES].hex() for each in digests))
        if self._is_clear and not listed:
            return
        self._is_clear, old, new = False, self._find(), self._plain.with_name(self._plain.name + listed)
        with named(self._plain):
            if old is None:
                self._files.close(self._files.open_write(old := self._plain))
            if old != new:
                self._files.rename(old, new)
                self._is_synced = False
            if not self._is_synced:
                sync_folder(self._files, new.parent)
                self._is_synced = True
        self._is_clear = not listed

    def _find(self) -> Path | None:
        names = (each.name for each in self._files.entries(self._plain.parent))
        name = max((each for each in names if each.startswith(self._plain.name)), default=None)
        return self._plain.with_name(name) if name else None
