"""Write safetensors files one tensor at a time, in bounded memory.

The header is written last, into reserved space that is padded with spaces. The format allows no gaps between tensors,
so they stay aligned only if wider elements come first. A planned file is sorted that way; streamed tensors go to one
file per element width.
"""

from __future__ import annotations

import contextlib
import itertools
import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from ....protocol.safetensors import LENGTH_BYTES, METADATA_KEY, encode_header, entry_template, frame_header
from ....storage import files as disk
from ..errors import BadTensorError, StagingError
from .arrays import Cast, Reader, Spec, spec_of

SHARD_BYTES: Final = 5 * 1000**3
"""The most tensor bytes in one file. This is Hugging Face's default shard size."""

RESERVED_HEADER_BYTES: Final = 1024 * 1024
"""The header space of a file of streamed tensors. It fits about 8,000 tensors, after which a new file begins."""

DISK: Final = disk.Files()


@dataclass(frozen=True, slots=True)
class Written:
    """A finished file and its tensors."""

    path: Path
    specs: dict[str, Spec]


class File:
    """A safetensors file being written. It is valid only after `finish`."""

    def __init__(self, path: Path, header_bytes: int, metadata: Mapping[str, str], files: disk.Files = DISK) -> None:
        self.path = path
        self.specs: dict[str, Spec] = {}
        self.size_bytes = 0
        self._metadata = dict(metadata)
        self._header_bytes = header_bytes
        self._used_bytes = len(header_of({}, metadata))
        self._files = files
        with _reporting(path):
            path.touch(0o644, exist_ok=False)
            self._fd = files.open_write(path)

    def has_room(self, name: str, spec: Spec, shard_bytes: int) -> bool:
        """Return whether another tensor fits into the header and `shard_bytes`. An empty file takes any tensor."""
        if not self.specs:
            return True
        entry = _entry_bytes(name, spec)
        return self._used_bytes + entry <= self._header_bytes and self.size_bytes + spec.size_bytes <= shard_bytes

    def add(self, name: str, spec: Spec, pieces: Iterable[memoryview]) -> None:
        """Write one tensor's bytes. Raises BadTensorError if their number differs from the size in `spec`."""
        self.fill(name, self.reserve(name, spec), pieces)

    def reserve(self, name: str, spec: Spec) -> int:
        """Append a tensor to the header, and return the offset for its bytes."""
        at = LENGTH_BYTES + self._header_bytes + self.size_bytes
        self.specs[name] = spec
        self.size_bytes += spec.size_bytes
        self._used_bytes += _entry_bytes(name, spec)
        return at

    def fill(self, name: str, at: int, pieces: Iterable[memoryview]) -> None:
        """Write a reserved tensor's bytes. Raises BadTensorError if there are too many or too few."""
        size = 0
        for piece in pieces:
            self._put(name, at, size, piece)
            size += piece.nbytes
        self._check_filled(name, size)

    def read(self, name: str, at: int, reader: Reader, tensor: Any, cast: Cast) -> None:
        """Like `fill`, from a tensor. Inside `reader.batch`, flush the reader before the file is finished."""
        self._check_filled(name, reader.read(name, tensor, cast, partial(self._put, name, at)))

    def _put(self, name: str, at: int, offset: int, piece: memoryview) -> None:
        if offset + piece.nbytes > self.specs[name].size_bytes:
            raise BadTensorError(f"tensor {name!r} has more bytes than {self.specs[name]} takes")
        with _reporting(self.path):
            disk.write_at(self._files, self._fd, piece, at + offset)

    def _check_filled(self, name: str, size: int) -> None:
        if (missing := self.specs[name].size_bytes - size) > 0:
            raise BadTensorError(f"tensor {name!r} has {missing} bytes less than {self.specs[name]} takes")

    def finish(self) -> Written:
        """Write the header."""
        header = header_of(self.specs, self._metadata)
        if len(header) > self._header_bytes:  # one tensor whose name alone is longer than the room
            raise BadTensorError(f"{self.path.name}: a header of {len(header)} bytes does not fit; shorten its names")
        with _reporting(self.path):
            disk.write_at(self._files, self._fd, memoryview(frame_header(header.ljust(self._header_bytes), 1)), 0)
        self.close()
        return Written(self.path, self.specs)

    def close(self) -> None:
        """Close the file."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            self._files.close(fd)


class Writer:
    """Writes tensors into files `PREFIX-00000.safetensors` and so on of one folder."""

    def __init__(
        self, folder: Path, prefix: str, *, shard_bytes: int, reader: Reader, cast: Cast, files: disk.Files = DISK
    ) -> None:
        self._files = files
        self._folder = folder
        self._prefix = prefix
        self._shard_bytes = shard_bytes
        self._reader = reader
        self._cast = cast
        self._count = 0

    def write_planned(
        self, specs: Mapping[str, Spec], tensors: Iterable[tuple[str, Any]], metadata: Mapping[str, str]
    ) -> list[Written]:
        """Write tensors in the order of `specs`.

        Each file has its widest dtypes first, and a header of the exact size.
        """
        written, remaining = [], iter(tensors)
        for names in plan(specs, self._shard_bytes):
            file = self._new(header_bytes({name: specs[name] for name in names}, metadata), metadata)
            with contextlib.closing(file):
                offsets = {name: file.reserve(name, specs[name]) for name in names}
                with self._reader.batch():
                    for name, tensor in itertools.islice(remaining, len(names)):
                        file.read(name, offsets.pop(name), self._reader, tensor, self._cast)
                if offsets:
                    raise BadTensorError(f"tensor {min(offsets)!r} was planned but not produced")
                written.append(file.finish())
        return written

    def write_stream(self, tensors: Iterable[tuple[str, Any]], metadata: Mapping[str, str]) -> list[Written]:
        """Write tensors as an iterator yields them. It may free each one when the next is requested."""
        seen: set[str] = set()
        written: list[Written] = []
        with contextlib.ExitStack() as stack, self._reader.batch():
            opened: dict[int, File] = {}
            for name, tensor in tensors:
                if name in seen:
                    raise BadTensorError(f"tensor {name!r} comes twice")
                seen.add(name)
                spec = spec_of(name, tensor, self._cast)
                file = opened.get(spec.width_bytes)
                if file is not None and not file.has_room(name, spec, self._shard_bytes):
                    self._reader.flush()
                    written.append(file.finish())
                    file = None
                if file is None:
                    needed = _aligned(len(header_of({name: spec}, metadata)) + _OFFSETS_BYTES)
                    file = self._new(max(RESERVED_HEADER_BYTES, needed), metadata)
                    opened[spec.width_bytes] = file
                    stack.callback(file.close)
                file.read(name, file.reserve(name, spec), self._reader, tensor, self._cast)
            self._reader.flush()
            written.extend(file.finish() for file in opened.values())
        return sorted(written, key=lambda each: each.path)

    def _new(self, header_bytes: int, metadata: Mapping[str, str]) -> File:
        path = self._folder / f"{self._prefix}-{self._count:05}.safetensors"
        self._count += 1
        return File(path, header_bytes, metadata, self._files)


def plan(specs: Mapping[str, Spec], shard_bytes: int) -> list[list[str]]:
    """Split names, in order, into files of at most `shard_bytes`. Each file has its widest elements first."""
    files: list[list[str]] = [[]]
    size = 0
    for name, spec in specs.items():
        if files[-1] and size + spec.size_bytes > shard_bytes:
            files.append([])
            size = 0
        files[-1].append(name)
        size += spec.size_bytes
    return [sorted(names, key=lambda name: -specs[name].width_bytes) for names in files]


def header_of(specs: Mapping[str, Spec], metadata: Mapping[str, str]) -> bytes:
    """Return the JSON header of a file that holds `specs` in this order. Raises BadTensorError for a bad name."""
    entries, at = [], 0
    for name, spec in specs.items():
        if name == METADATA_KEY or not isinstance(name, str):
            raise BadTensorError(f"{name!r} cannot be a tensor's name in a safetensors file", remedy="rename it")
        entries.append(entry_template(name, spec.dtype, spec.shape) % (at, at + spec.size_bytes))
        at += spec.size_bytes
    words = json.dumps(dict(metadata), separators=(",", ":"), ensure_ascii=False)
    return encode_header("".join(entries), words if metadata else "")


def header_bytes(specs: Mapping[str, Spec], metadata: Mapping[str, str]) -> int:
    """Return the padded size of the header of a file that holds `specs`."""
    return _aligned(len(header_of(specs, metadata)))


def write_at(fd: int, data: memoryview, offset: int) -> None:
    """Write all of `data` (one dimension of bytes) at `offset`."""
    disk.write_at(DISK, fd, data, offset)


def write_small(files: disk.Files, path: Path, data: bytes) -> None:
    """Write a small file, and make its folders."""
    path.parent.mkdir(parents=True, exist_ok=True)
    fd = files.open_write(path)
    try:
        files.truncate(fd, 0)
        disk.write_at(files, fd, memoryview(data), 0)
    finally:
        files.close(fd)


_OFFSETS_BYTES: Final = 2 * 20
"""The most digits that the two offsets of an entry can have."""


def _entry_bytes(name: str, spec: Spec) -> int:
    """Return an upper bound on the bytes that a tensor adds to a header."""
    return len(header_of({name: spec}, {})) + _OFFSETS_BYTES


def _aligned(size: int) -> int:
    """Round a header's size up, so that the data begins at a multiple of 8."""
    return -(-size // 8) * 8


@contextlib.contextmanager
def _reporting(path: Path) -> Iterator[None]:
    """Turn an OSError into a StagingError."""
    try:
        yield
    except OSError as error:
        raise StagingError(f"{path.parent}: cannot stage here: {error.strerror}") from None
