"""Scan a checkpoint directory into a layout, and read its bytes into private buffers.

The files belong to the trainer, which may truncate them, so they are never mapped. Any change between `scan` and the
last read raises SourceChangedError, so a mixture of two checkpoints is never published.
"""

from __future__ import annotations

import contextlib
import errno
import os
import threading
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType
from typing import Final, Self
from weakref import WeakValueDictionary

import numpy as np
import numpy.typing as npt

from ...protocol.dtypes import Kind
from ...protocol.errors import LayoutError
from ...protocol.ids import digest
from ...protocol.safetensors import LENGTH_BYTES
from ...protocol.wire.layout import (
    MAX_CHECKPOINT_BYTES,
    MAX_FILES,
    MAX_REGIONS,
    File,
    Layout,
    Region,
    Role,
    check_path,
    intern_layout,
)
from ..errors import NotACheckpointError, SourceChangedError, StorageError
from ..files import Files, is_regular, read_at
from . import gguf, torch_zip
from .extents import tile
from .match_keys import with_match_keys
from .safetensors import file_regions, header_length

OPEN_FILES: Final = 64
"""Descriptors that one source keeps open at most (more only while more threads read at once)."""

MAX_TOTAL_HEADER_BYTES: Final = 512 << 20

_PAGE_BYTES: Final = 4096
_MIN_SPLIT_BYTES: Final = 32 << 10
_OWN_PREFIX: Final = ".patchswarm"  # a slot's own state files are no part of the checkpoint in it
_MAX_DEPTH: Final = 64

_parsed: Final[WeakValueDictionary[tuple[str, int, bytes], File]] = WeakValueDictionary()
"""The safetensors files of layouts still in use, by path, size and header digest. Headers rarely change."""

_layouts: Final[WeakValueDictionary[tuple[object, ...], Layout]] = WeakValueDictionary()
"""The same cache for whole layouts, so that a step does no work per tensor."""


@dataclass(frozen=True, slots=True)
class Stamp:
    """The stat fields that show whether a file has changed since it was scanned."""

    device: int = field(compare=False)  # it changes when a network folder is mounted anew
    inode: int
    size_bytes: int
    mtime_ns: int

    @classmethod
    def of(cls, found: os.stat_result) -> Stamp:
        """Build a stamp from a stat result."""
        return cls(found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns)


@dataclass(slots=True)
class _OpenFile:
    fd: int
    readers: int = 0


class Source:
    """A scanned checkpoint. `read` may be called from several threads. Close it, or use it as a context manager."""

    manifest: Final = b""
    """Empty, because an unpublished checkpoint has no manifest."""

    def __init__(self, directory: Path, layout: Layout, stamps: list[Stamp], files: Files) -> None:
        self.directory = directory
        self.layout = layout
        self._stamps = stamps
        self.files = files
        self._lock = threading.Lock()
        self._open: OrderedDict[int, _OpenFile] = OrderedDict()

    def read(self, file: int, offset: int, size: int) -> npt.NDArray[np.uint8]:
        """`size` bytes of a file of the layout, as a fresh uint8 array. Raises SourceChangedError."""
        out = aligned_buffer(size, offset)
        self.read_into(file, offset, out)
        return out

    def read_into(self, file: int, offset: int, out: npt.NDArray[np.uint8]) -> None:
        """Fill `out` (contiguous uint8) with bytes of a file of the layout. Raises SourceChangedError.

        After FolderStuckError, `out` may still be written to. So it must not be memory that outlives the failed work.
        """
        opened = self._acquire(file)
        try:
            got = read_at(self.files, opened.fd, out.data, offset)
        finally:
            self._release(opened)
        if got != len(out):
            raise self._changed(file, f"ends at byte {offset + got}")

    @contextlib.contextmanager
    def opened(self, file: int) -> Iterator[int]:
        """Lend a descriptor of a file of the layout, which other threads share. Raises SourceChangedError.

        It is -1 if `files` lends none. Reading that fails, so the borrower falls back to `read`.
        """
        opened = self._acquire(file)
        try:
            yield opened.fd if self.files.lends_descriptors else -1
        finally:
            self._release(opened)

    def check_unchanged(self) -> None:
        """Raise SourceChangedError unless every file, and the set of files, is as it was when scanned."""
        paths = [file.path for file in self.layout.files]
        found = [path for path, _ in _walk(self.files, self.directory)]
        if sorted(found) != paths:
            odd = min(set(found).symmetric_difference(paths))
            raise SourceChangedError(
                f"{self.directory / odd} appeared or vanished while the checkpoint was read: "
                "publish a directory that the trainer has finished"
            )
        for index, path in enumerate(paths):
            try:
                stamp = Stamp.of(self.files.stat(self.directory / path))
            except OSError as error:
                raise self._changed(index, error.strerror or "vanished") from None
            if stamp != self._stamps[index]:
                raise self._changed(index, "its size, modification time or inode differs")

    def inodes(self) -> set[tuple[int, int]]:
        """Return the (device, inode) of every file, with symlinks followed. Reads never use any other file."""
        return {(stamp.device, stamp.inode) for stamp in self._stamps}

    def close(self) -> None:
        """Close all files."""
        with self._lock:
            opened, self._open = self._open, OrderedDict()
        for each in opened.values():
            self.files.close(each.fd)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _acquire(self, file: int) -> _OpenFile:
        with self._lock:
            opened = self._open.get(file)
            if opened is None:
                self._evict()
                opened = self._open[file] = _OpenFile(self._open_same(file))
            self._open.move_to_end(file)
            opened.readers += 1
            return opened

    def _release(self, opened: _OpenFile) -> None:
        with self._lock:
            opened.readers -= 1

    def _evict(self) -> None:
        while len(self._open) >= OPEN_FILES:
            idle = next((file for file, opened in self._open.items() if opened.readers == 0), None)
            if idle is None:
                return
            self.files.close(self._open.pop(idle).fd)

    def _open_same(self, file: int) -> int:
        try:
            fd = self.files.open_read(self.directory / self.layout.files[file].path)
        except OSError as error:
            _raise_if_exhausted(self.directory / self.layout.files[file].path, error)
            raise self._changed(file, error.strerror or "cannot be opened") from None
        with contextlib.ExitStack() as stack:
            stack.callback(self.files.close, fd)
            if Stamp.of(self.files.fstat(fd)) != self._stamps[file]:
                raise self._changed(file, "its size, modification time or inode differs")
            stack.pop_all()
        return fd

    def _changed(self, file: int, what: str) -> SourceChangedError:
        path = self.directory / self.layout.files[file].path
        return SourceChangedError(
            f"{path} changed while it was read ({what}): publish a directory that the trainer has finished"
        )


def aligned_buffer(size: int, file_offset: int = 0) -> npt.NDArray[np.uint8]:
    """Return uninitialised bytes that start at the same offset within a page as `file_offset`.

    On AMD Zen 3, reading a file into a buffer 16 bytes past a page boundary, where malloc puts large ones, takes three
    times as long.
    """
    memory = np.empty(size + _PAGE_BYTES, np.uint8)
    return memory[(file_offset - memory.ctypes.data) % _PAGE_BYTES :][:size]


def scan(directory: Path, files: Files | None = None) -> Source:
    """Scan every regular file under `directory`, following symlinks. Only headers are read.

    Raises NotACheckpointError for a missing or empty directory, a malformed safetensors file or a checkpoint over the
    limits, and SourceChangedError if a file changes meanwhile.
    """
    files = files or Files()
    found = sorted(_walk(files, directory))
    if not found:
        raise NotACheckpointError(f"{directory} is empty: it has no checkpoint files")
    if (size := sum(stat.st_size for _, stat in found)) > MAX_CHECKPOINT_BYTES:
        raise NotACheckpointError(f"{directory} has {size} bytes, over the limit of {MAX_CHECKPOINT_BYTES >> 40} TiB")
    stamps = {path: Stamp.of(stat) for path, stat in found}
    headers = _read_headers(files, directory, stamps)
    cache_keys = {path: (path, stamps[path].size_bytes, digest(header)) for path, header in headers.items()}
    scanned = []
    for path, stamp in stamps.items():
        if path not in headers:
            scanned.append(File(path, _other_regions(files, directory / path, stamp.size_bytes)))
        elif (parsed := _parsed.get(cache_keys[path])) is not None:
            scanned.append(parsed)
        else:
            scanned.append(File(path, file_regions(headers[path], stamp.size_bytes, str(directory / path))))
    key = tuple(cache_keys.get(file.path, file) for file in scanned)
    try:
        layout = _layouts[key] = _layouts.get(key) or with_match_keys(
            intern_layout(Layout(tuple(scanned))), renames=False
        )
    except (LayoutError, UnicodeEncodeError) as error:
        raise NotACheckpointError(f"{directory} cannot be published: {error}") from None
    _parsed.update({cache_keys[file.path]: file for file in layout.files if file.path in headers})
    return Source(directory, layout, list(stamps.values()), files)


def _read_headers(files: Files, directory: Path, stamps: dict[str, Stamp]) -> dict[str, bytes]:
    """Read all safetensors headers, so that a checkpoint over the limits is refused before any is parsed."""
    headers = {}
    total_bytes = tensors = 0
    for path, stamp in stamps.items():
        if not path.endswith(".safetensors"):
            continue
        full = directory / path
        with _opened(files, full) as fd:
            prefix = _read_exactly(files, fd, 0, min(LENGTH_BYTES, stamp.size_bytes), full)
            length = header_length(prefix, stamp.size_bytes, str(full))
            total_bytes += length
            if total_bytes > MAX_TOTAL_HEADER_BYTES:
                raise NotACheckpointError(
                    f"the safetensors headers in {directory} are over the limit of {MAX_TOTAL_HEADER_BYTES} bytes"
                )
            headers[path] = _read_exactly(files, fd, LENGTH_BYTES, length, full)
        tensors += headers[path].count(b'"data_offsets"')
        if tensors > MAX_REGIONS:
            raise NotACheckpointError(f"{directory} is over the limit of {MAX_REGIONS} tensors")
    return headers


def _other_regions(files: Files, path: Path, size: int) -> tuple[Region, ...]:
    """Split a GGUF or torch file, recognised by its content, at its tensors. Any other file is one region."""
    with _opened(files, path) as fd:
        if size >= _MIN_SPLIT_BYTES:
            with os.fdopen(fd, "rb", closefd=False) as file, contextlib.suppress(ValueError, EOFError, OSError):
                magic = file.read(8)
                if magic in gguf.MAGICS:
                    return tile(gguf.gguf_extents(file, size), size)
                if magic.startswith(torch_zip.MAGIC) and (extents := torch_zip.torch_extents(file)):
                    return tile(extents, size)
    return (Region(Role.BLOB, Kind.BYTES, size),) if size else ()


@contextlib.contextmanager
def _opened(files: Files, path: Path) -> Iterator[int]:
    try:
        fd = files.open_read(path)
    except OSError as error:
        _raise_if_exhausted(path, error)
        raise NotACheckpointError(f"{path} cannot be read: {error.strerror}") from None
    try:
        yield fd
    finally:
        files.close(fd)


def _raise_if_exhausted(path: Path, error: OSError) -> None:
    if error.errno in (errno.EMFILE, errno.ENFILE):
        raise StorageError(
            f"cannot open {path}: {error.strerror}; raise the daemon's limit (ulimit -n, LimitNOFILE)"
        ) from None


def _read_exactly(files: Files, fd: int, offset: int, size: int, path: Path) -> bytes:
    data = bytearray(size)
    if read_at(files, fd, memoryview(data), offset) != size:
        raise SourceChangedError(f"{path} shrank while it was read: publish a directory that the trainer has finished")
    return bytes(data)


def _walk(files: Files, directory: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the relative path and stat of every regular file. Links to an ancestor are skipped to avoid loops."""
    try:
        root = files.stat(directory)
        yield from _walk_folder(files, directory, "", ((root.st_dev, root.st_ino),), [0])
    except FileNotFoundError as error:
        raise NotACheckpointError(f"{error.filename or directory} does not exist") from None
    except NotADirectoryError:
        raise NotACheckpointError(f"{directory} is not a directory") from None
    except PermissionError as error:
        raise NotACheckpointError(f"{error.filename or directory} may not be read by this user") from None


def _walk_folder(
    files: Files, folder: Path, prefix: str, above: tuple[tuple[int, int], ...], count: list[int]
) -> Iterator[tuple[str, os.stat_result]]:
    if len(above) > _MAX_DEPTH:
        raise NotACheckpointError(f"{folder} is nested more than {_MAX_DEPTH} folders deep")
    for entry in files.entries(folder):
        if entry.name.startswith(_OWN_PREFIX):
            continue
        path = prefix + entry.name
        try:
            found = files.stat(folder / entry.name)
        except OSError as error:
            if isinstance(error, PermissionError):
                raise
            raise NotACheckpointError(f"{folder / entry.name} is a broken symlink or was removed") from None
        if is_regular(found):
            count[0] += 1
            if count[0] > MAX_FILES:
                raise NotACheckpointError(f"the checkpoint has more than {MAX_FILES} files (reached in {folder})")
            _check_path(path, folder)
            yield path, found
        elif _is_folder(found) and (found.st_dev, found.st_ino) not in above:
            here = (*above, (found.st_dev, found.st_ino))
            yield from _walk_folder(files, folder / entry.name, path + "/", here, count)


def _check_path(path: str, folder: Path) -> None:
    try:
        check_path(path)
    except LayoutError as error:
        raise NotACheckpointError(f"{folder} has a file name that cannot be published: {error}") from None


def _is_folder(found: os.stat_result) -> bool:
    return (found.st_mode & 0o170000) == 0o040000
