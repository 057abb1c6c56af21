"""Map a slot's files and address them by file or region number.

Files are fully allocated before they are mapped, so a store cannot fail for lack of space. Every read first checks
that the path still names the mapped file at its full size; `sigbus` covers truncation and I/O errors
during an access, which the next check reports.
"""

from __future__ import annotations

import os
import threading
from collections import OrderedDict
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt

from ...protocol.codec.decode.batches import place_segments
from ...protocol.codec.kernels.memory import address_of
from ...protocol.errors import CodecError
from ...protocol.wire.layout import Layout
from ..errors import SlotDamagedError
from ..files import Files, is_regular
from ..memory_map import map_array, shows_zeros

MAPPED_FILES: Final = 4096
"""Mappings cached per slot, of the 65,530 that Linux allows a process. Further files are mapped on demand."""

Bytes = npt.NDArray[np.uint8]


class RegionTable:
    """Where each region of a layout lies: int64 arrays `file`, `offset`, `size`, indexed by region number."""

    def __init__(self, layout: Layout) -> None:
        counts = [len(file.regions) for file in layout.files]
        self.file = np.repeat(np.arange(len(counts), dtype=np.int64), counts)
        self.size = np.fromiter((r.size for f in layout.files for r in f.regions), np.int64, sum(counts))
        ends = np.cumsum(self.size)
        starts = ends - self.size
        sizes = np.array([file.size for file in layout.files], np.int64)
        self.offset = starts - (np.cumsum(sizes) - sizes)[self.file]

    def place(self, region: int, offset: int, size: int) -> tuple[int, int]:
        """(file, offset in it) of a range of a region. Raises CodecError for one outside the layout."""
        if not 0 <= region < len(self.size):
            raise CodecError(f"region {region} is not in the layout of {len(self.size)} regions")
        if offset < 0 or size < 0 or offset + size > self.size[region]:
            raise CodecError(
                f"bytes {offset} to {offset + size} are outside region {region} of {self.size[region]} bytes"
            )
        return int(self.file[region]), int(self.offset[region]) + offset

    def places(self, segments: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
        """Turn rows of (region, offset, size) into rows of (file, offset, size). Raises as `place` does."""
        out = np.empty((len(segments), 3), np.int64)
        wrong = place_segments(np.require(segments, np.int64, ("C", "W")), self.file, self.offset, self.size, out)
        if wrong >= 0:
            self.place(*segments[wrong].tolist())
        return out


class MappedFiles:
    """The files of `layout` under `directory`. Thread-safe. Existing views stay valid after `close`.

    A slot keeps its mappings from one version to the next, so that a step faults in no page twice.
    """

    def __init__(self, directory: Path, layout: Layout, files: Files, *, writable: bool) -> None:
        self.directory = directory
        self.layout = layout
        self._files = files
        self._writable = writable
        self._table: RegionTable | None = None
        self._lock = threading.Lock()
        self._maps: OrderedDict[int, Bytes] = OrderedDict()
        self._inodes: dict[int, int] = {}

    @property
    def table(self) -> RegionTable:
        """Where each region lies."""
        if self._table is None:
            self._table = self.layout.derived(RegionTable)
        return self._table

    def view(self, file: int, offset: int, size: int) -> Bytes:
        """`size` bytes of a file from `offset`: uint8, read-only, no copy. Raises SlotDamagedError, ValueError."""
        if offset < 0 or size < 0 or offset + size > self.layout.files[file].size:
            raise ValueError(f"bytes {offset} to {offset + size} are outside {self.layout.files[file].path}")
        return _frozen(self._whole(file)[offset : offset + size])

    def read(self, file: int, offset: int, size: int) -> Bytes:
        """Return `view`. Unlike the `read` of a source outside the slots, this makes no copy."""
        return self.view(file, offset, size)

    def region(self, number: int, offset: int, size: int) -> Bytes:
        """`size` bytes of a region from `offset`, as `view`. Raises CodecError for a range outside the layout."""
        return self.view(*self.table.place(number, offset, size), size)

    def resolve(self, number: int, offset: int, size: int) -> Bytes:
        """Like `region`, but writable if the files were opened for writing. Call `check` after writing."""
        file, at = self.table.place(number, offset, size)
        return self.writable(file)[at : at + size]

    def addresses(self, segments: npt.NDArray[np.int64]) -> tuple[npt.NDArray[np.int64], object]:
        """Return the address of each (region, offset, size) row, and the mappings, which the caller must keep."""
        return self.file_addresses(self.table.places(segments))

    def file_addresses(self, ranges: npt.NDArray[np.int64]) -> tuple[npt.NDArray[np.int64], object]:
        """The same for rows of (file, offset, size), which must lie inside their files."""
        files = ranges[:, 0].tolist()
        maps = {file: self.writable(file) for file in set(files)}
        starts = {file: address_of(data) for file, data in maps.items()}
        return ranges[:, 1] + np.fromiter(map(starts.__getitem__, files), np.int64, len(files)), maps

    def write(self, file: int, offset: int, size: int, data: bytes) -> None:
        """Write `size` bytes into a file. The files must have been opened for writing."""
        self._whole(file)[offset : offset + size] = np.frombuffer(data, np.uint8)

    def relaid(self, layout: Layout, kept: Iterable[int]) -> MappedFiles:
        """Close this object and return one for another layout in its directory, reusing the `kept` files' mappings."""
        made = MappedFiles(self.directory, layout, self._files, writable=self._writable)
        before = {file.path: number for number, file in enumerate(self.layout.files)}
        with self._lock:
            for number in kept:
                was = before[layout.files[number].path]
                if was in self._maps and was in self._inodes:
                    made._maps[number], made._inodes[number] = self._maps[was], self._inodes[was]
        self.close()
        return made

    def check(self) -> None:
        """Raise SlotDamagedError unless each path names a regular file of the right size, and the one we mapped."""
        for number in range(len(self.layout.files)):
            self._check_path(number)

    def close(self) -> None:
        """Drop all cached mappings, so that the next access opens each file by path."""
        with self._lock:
            self._maps.clear()
            self._inodes.clear()

    def writable(self, file: int) -> Bytes:
        """Return a whole file for writing. Call `check` afterwards."""
        with self._lock:
            data = self._maps.get(file)
            if data is None:
                data = self._maps[file] = self._open(file)
                if len(self._maps) > MAPPED_FILES:
                    self._maps.popitem(last=False)
            return data

    def _whole(self, file: int) -> Bytes:
        self._check_path(file)
        return self.writable(file)

    def _check_path(self, file: int) -> None:
        try:
            found = self._files.lstat(f"{self.directory}/{self.layout.files[file].path}")
        except (FileNotFoundError, NotADirectoryError):
            raise self._missing(file) from None
        self._check_identity(file, found)
        if (data := self._maps.get(file)) is not None and shows_zeros(data):
            raise SlotDamagedError(f"{self._path(file)} had an I/O error or was truncated: the slot is damaged")

    def _check_identity(self, file: int, found: os.stat_result) -> None:
        if is_regular(found) and found.st_size != self.layout.files[file].size:
            raise self._cut_short(file, found.st_size)
        if not is_regular(found) or self._inodes.get(file, found.st_ino) != found.st_ino:
            raise SlotDamagedError(f"{self._path(file)} was replaced by another process: the slot is damaged")

    def _open(self, file: int) -> Bytes:
        size = self.layout.files[file].size
        if size == 0:
            return np.empty(0, np.uint8)
        path = self._path(file)
        try:
            self._check_path(file)  # opening for writing would create the file, or follow a symlink
            fd = self._files.open_write(path) if self._writable else self._files.open_read(path)
        except FileNotFoundError:
            raise self._missing(file) from None
        except PermissionError:
            raise SlotDamagedError(f"{path} has the wrong owner or permissions: the slot is damaged") from None
        try:
            found = self._files.fstat(fd)
            self._check_identity(file, found)
            self._inodes[file] = found.st_ino
            return map_array(fd, size, writable=self._writable)
        finally:
            self._files.close(fd)

    def _path(self, file: int) -> Path:
        return self.directory / self.layout.files[file].path

    def _missing(self, file: int) -> SlotDamagedError:
        return SlotDamagedError(f"{self._path(file)} is missing: the slot is damaged")

    def _cut_short(self, file: int, found: int) -> SlotDamagedError:
        size = self.layout.files[file].size
        return SlotDamagedError(f"{self._path(file)} has {found} bytes instead of {size}: the slot is damaged")


def _frozen(view: Bytes) -> Bytes:
    view.flags.writeable = False
    return view
