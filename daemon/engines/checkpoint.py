"""Read a checkpoint folder inside an engine worker.

A worker opens a folder for every update and every slice of a verification. Versions of one model have the same headers,
so these are parsed once, and opening costs nothing per tensor.
"""

from __future__ import annotations

import contextlib
import functools
import mmap
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from math import prod
from pathlib import Path
from typing import Final

import numpy as np
import torch
from blake3 import blake3

from ...protocol.dtypes import ALL_DTYPES
from ...protocol.safetensors import LENGTH_BYTES, HeaderError, header_length, parse_header
from ..errors import BadInputError
from .tensor_names import weight_files

Format = tuple[torch.dtype, tuple[int, ...]]
"""A tensor's dtype and shape."""

_INDEX: Final = "model.safetensors.index.json"
_DTYPES: Final[dict[str, torch.dtype]] = {
    name: getattr(torch, each.torch) for name, each in ALL_DTYPES.items() if hasattr(torch, each.torch)
}
DTYPE_NAMES: Final = {dtype: name for name, dtype in _DTYPES.items()}
"""The safetensors name of each torch dtype."""


class MappedCheckpoint(Mapping[str, torch.Tensor]):
    """A checkpoint folder's tensors, memory-mapped. Raises BadInputError for a file that is not valid safetensors."""

    def __init__(self, path: str, only: Collection[str] | None = None) -> None:
        """Map the folder's tensors, or just those in `only`."""
        folder = Path(path)
        files = weight_files(folder) if not (folder / _INDEX).exists() else _indexed_files(folder)
        self._maps = [_map(file) for file in files]
        self.addresses = np.array([np.frombuffer(each, np.uint8).ctypes.data for each in self._maps], np.int64)
        """Where each file is mapped, as long as this object lives."""
        self.places, formats = _read_headers(_Headers.of(files, self._maps))
        """Every tensor's file number and offset. It is shared like `formats`."""
        if only is not None:
            formats = {name: formats[name] for name in sorted(only) if name in formats}
        self.formats: Mapping[str, Format] = formats
        """Every tensor's dtype and shape. Checkpoints with equal headers usually share this object."""

    def __getitem__(self, name: str) -> torch.Tensor:
        (file, offset), (dtype, shape) = self.places[name], self.formats[name]
        if not (count := prod(shape)):
            return torch.empty(shape, dtype=dtype, device="cpu")
        tensor = torch.frombuffer(self._maps[file], dtype=dtype, count=count, offset=offset)
        if offset % dtype.itemsize:  # torch's kernels expect aligned elements
            tensor = tensor.view(torch.uint8).clone().view(dtype)
        return tensor.view(shape)

    def __contains__(self, name: object) -> bool:
        return name in self.formats

    def __iter__(self) -> Iterator[str]:
        return iter(self.formats)

    def __len__(self) -> int:
        return len(self.formats)


def formats_of(checkpoint: Mapping[str, torch.Tensor]) -> Mapping[str, Format]:
    """Return every tensor's dtype and shape."""
    if isinstance(checkpoint, MappedCheckpoint):
        return checkpoint.formats
    return {name: (tensor.dtype, tuple(tensor.shape)) for name, tensor in checkpoint.items()}


def _map(file: Path) -> mmap.mmap:
    with file.open("rb") as opened:
        try:
            return mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_COPY)  # torch takes no read-only memory
        except ValueError:
            raise BadInputError(f"{file} is empty") from None


@dataclass(frozen=True)
class _Index:
    """A folder's index file, compared by content."""

    digest: bytes
    folder: Path = field(compare=False)


def _indexed_files(folder: Path) -> list[Path]:
    index = _Index(blake3((folder / _INDEX).read_bytes()).digest(), folder)
    return [folder / name for name in _read_index(index)]


@functools.lru_cache(2)
def _read_index(index: _Index) -> list[Path]:
    return [file.relative_to(index.folder) for file in weight_files(index.folder)]


@dataclass(frozen=True)
class _Headers:
    """The headers and sizes of some files, compared by content."""

    digests: tuple[tuple[bytes, int], ...]
    files: list[Path] = field(compare=False)

    @classmethod
    def of(cls, files: list[Path], maps: list[mmap.mmap]) -> _Headers:
        digests = []
        for file, data in zip(files, maps, strict=True):
            with _reporting(file):
                end = LENGTH_BYTES + header_length(data[:LENGTH_BYTES], len(data))
            digests.append((blake3(memoryview(data)[:end]).digest(), len(data)))
        return cls(tuple(digests), files)


@contextlib.contextmanager
def _reporting(file: Path) -> Iterator[None]:
    try:
        yield
    except HeaderError as error:
        raise BadInputError(f"{file} {error}") from None
    except ValueError as error:
        raise BadInputError(f"{file} is not a valid safetensors file: {error}") from None


@functools.lru_cache(4)
def _read_headers(headers: _Headers) -> tuple[dict[str, tuple[int, int]], dict[str, Format]]:
    """Return each tensor's file number and offset, and its format."""
    places: dict[str, tuple[int, int]] = {}
    formats: dict[str, Format] = {}
    for number, (file, (_, size_bytes)) in enumerate(zip(headers.files, headers.digests, strict=True)):
        with _reporting(file), file.open("rb") as opened:
            text = opened.read(header_length(opened.read(LENGTH_BYTES), size_bytes))
            tensors, start = parse_header(text, size_bytes).tensors, LENGTH_BYTES + len(text)
            for name in sorted(tensors):
                entry = tensors[name]
                span, (kind, tensor_bytes) = entry.data_offsets, describe(entry.dtype, entry.shape)
                if span.end - span.begin != tensor_bytes:
                    raise ValueError(f"the offsets of tensor {name!r} do not fit its shape in torch")
                places[name], formats[name] = (number, start + span.begin), kind
    return places, formats


@functools.lru_cache(4096)
def describe(dtype: str, shape: tuple[int, ...]) -> tuple[Format, int]:
    """Return a tensor's format as torch has it, and its size in bytes. Raises ValueError."""
    if dtype not in _DTYPES:
        raise ValueError(f"torch {torch.__version__} has no dtype for {dtype!r}")
    if min(shape, default=0) < 0:
        raise ValueError(f"{list(shape)} is not a shape")
    if dtype == "F4" and shape:  # torch counts pairs of values
        shape = (*shape[:-1], shape[-1] // 2)
    return (_DTYPES[dtype], shape), prod(shape) * _DTYPES[dtype].itemsize
