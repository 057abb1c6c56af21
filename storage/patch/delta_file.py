"""Lay out a delta's safetensors file, given how many elements of each tensor changed. See `tensor_delta`."""

from __future__ import annotations

import errno
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final

import msgspec
import numpy as np
from numpy.typing import NDArray

from ...protocol.dtypes import WIDTHS
from ...protocol.safetensors import LENGTH_BYTES, MAX_HEADER_BYTES, encode_header, entry_template, frame_header
from ..errors import LoadInFullError, NoSpaceError, StorageError

_INT32_ELEMENTS: Final = 2**31 - 1


@dataclass(frozen=True, slots=True)
class Tensor:
    """One tensor of both versions."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    size_bytes: int
    old: int
    """The tensor's region in the old layout."""
    new: int
    """The tensor's region in the new layout."""

    @property
    def width(self) -> int:
        """The size in bytes of the unit that an index counts: an element, or one byte for packed dtypes."""
        return WIDTHS.get(self.dtype, 1)

    @property
    def values_dtype(self) -> str:
        """The dtype of its values in a delta."""
        return self.dtype if self.dtype in WIDTHS else "U8"

    @property
    def index_width(self) -> int:
        """Bytes of one of its indices."""
        return 4 if self.size_bytes // self.width <= _INT32_ELEMENTS else 8


class TensorTable:
    """The tensor properties that a delta's file layout needs. It is prepared once for all deltas with these tensors.

    The values of a `relative` delta are unsigned integers.
    """

    def __init__(self, tensors: Sequence[Tensor], *, relative: bool = False) -> None:
        self.sizes = np.array([each.size_bytes for each in tensors], np.int64)
        self.widths = np.array([[each.index_width for each in tensors], [each.width for each in tensors]], np.int64)
        """(2, n): the bytes of each tensor's indices, and of its values."""
        self._limit_bytes = max(int(self.sizes.sum()), 1 << 16)
        self.entries = [_entries(each, f"U{8 * each.width}" if relative else each.values_dtype) for each in tensors]
        self.listed = [_json(_json({each.name: (each.dtype, each.shape)})[1:-1])[1:-1] for each in tensors]
        texts = (listed + entry % ((0,) * 6) for listed, entry in zip(self.listed, self.entries, strict=True))
        self.text_bytes = np.array([len(text.encode()) for text in texts], np.int64)
        """The bytes that each tensor takes in a header if its numbers have one digit."""

    def check_size(self, size_bytes: int) -> None:
        """Raise LoadInFullError if a delta with so many bytes of indices and values is not worth making."""
        if size_bytes > self._limit_bytes:
            raise LoadInFullError("so much has changed that a delta is larger than the version: load it in full")


def _json(value: object) -> str:
    return msgspec.json.encode(value).decode()


def _entries(tensor: Tensor, values_dtype: str) -> str:
    """Return a tensor's two header entries as a template for the count, start and end of each."""
    indices = entry_template(f"{tensor.name}.indices", f"I{8 * tensor.index_width}")
    return indices + entry_template(f"{tensor.name}.values", values_dtype)


@contextmanager
def storing(folder: Path) -> Iterator[None]:
    """Turn an OSError while a delta is written to `folder` into NoSpaceError or StorageError."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise NoSpaceError(f"no space left in {folder} for a delta: free some, or load in full") from error
        raise StorageError(f"{folder}: a delta cannot be written: {error.strerror}") from error


def _arranged(table: TensorTable, counts: NDArray[np.int64]) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the (2, n) offsets in the body, and the numbers that fill the changed tensors' entries."""
    sizes = counts * table.widths
    order, ends = (-table.widths).ravel().argsort(kind="stable"), np.empty(sizes.size, np.int64)
    ends[order] = np.cumsum(sizes.ravel()[order])
    starts = ends.reshape(sizes.shape) - sizes
    return starts, np.stack((np.broadcast_to(counts, sizes.shape), starts, starts + sizes))[:, :, counts > 0].T.ravel()


def _metadata(words: Mapping[str, str], listed: str) -> str:
    return _json({**words, "tensors": "{"})[:-2] + listed + '}"}'


def delta_file_bytes(table: TensorTable, counts: NDArray[np.int64], words: Mapping[str, str]) -> int:
    """Return the size of a delta's file without making its header. Raises LoadInFullError if it would be too large."""
    body_bytes, changed = int((counts * table.widths).sum()), int(np.count_nonzero(counts))
    table.check_size(body_bytes)
    more_digits = (10 ** np.arange(1, 19)).searchsorted(_arranged(table, counts)[1], "right").sum()
    text_bytes = len(encode_header("", _metadata(words, "," * (changed - 1))))
    text_bytes += int(table.text_bytes[counts > 0].sum() + more_digits)
    text_bytes += -text_bytes % LENGTH_BYTES
    if text_bytes > MAX_HEADER_BYTES:
        raise LoadInFullError(f"{changed} tensors have changed, more than a delta's header can list: load in full")
    return LENGTH_BYTES + text_bytes + body_bytes


@contextmanager
def delta_file(
    table: TensorTable, counts: NDArray[np.int64], folder: Path, words: Mapping[str, str]
) -> Iterator[tuple[IO[bytes], NDArray[np.int64]]]:
    """Yield an unlinked file with the header, and (2, n) offsets in it for each tensor's indices and values.

    The widest entries come first, so that all are aligned; within a width, indices precede values. The file is closed
    only if the context fails. Raises LoadInFullError, NoSpaceError and StorageError.
    """
    delta_file_bytes(table, counts, words)
    (starts, numbers), changed = _arranged(table, counts), np.flatnonzero(counts).tolist()
    metadata = _metadata(words, ",".join(map(table.listed.__getitem__, changed)))
    entries = "".join(map(table.entries.__getitem__, changed)) % tuple(numbers.tolist())
    header = frame_header(encode_header(entries, metadata))
    with storing(folder):
        out = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115 -- the caller's
        try:
            out.write(header)
            out.flush()
            yield out, starts + len(header)
        except BaseException:
            with suppress(OSError):  # closing flushes, which fails again on a full disk
                out.close()
            raise
