"""Parse a delta into changed indices and new values, or steps, per tensor, without copying."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, cached_property
from math import prod
from typing import Any, Final, TypeVar

import msgspec
import numpy as np
from numpy.typing import NDArray

from ...protocol.dtypes import BITS, SAFETENSORS_DTYPES, WIDTHS, Kind
from ...protocol.safetensors import LENGTH_BYTES, HeaderError, Place, decode_header, header_length
from .errors import ConnectionLostError, LocalError

FORMAT: Final = "patchswarm delta 1"
RELATIVE_FORMAT: Final = "patchswarm relative delta 1"

_INDEX_WIDTHS: Final = {"I32": 4, "I64": 8}
_CHECKED: Final = 1 << 18
_KIND_BITS: Final = np.array([BITS[kind] for kind in Kind])

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class _Columns:
    """All changed tensors as int64 arrays, in the delta's order. Offsets count bytes from the body's start."""

    counts: NDArray[np.int64]
    indices_at: NDArray[np.int64]
    index_widths: NDArray[np.int64]
    values_at: NDArray[np.int64]
    value_widths: NDArray[np.int64]
    kinds: NDArray[np.int64]
    """The `Kind` that defines each tensor's steps and sums. Only a relative delta has this and the signed sums."""
    start_sums: NDArray[np.uint64]
    end_sums: NDArray[np.uint64]


@dataclass(frozen=True, slots=True)
class Changed:
    """What changes in one tensor: after `flat[indices] = values` its elements are the new ones.

    `indices` (k,) int32 or int64 are row-major, rising element numbers; `values` (k,) are the elements' bits as
    unsigned integers of their width. `bytewise`: elements share bytes, so both speak of the tensor's bytes.
    In a relative delta, `values` are the steps from the old elements to the new ones.
    """

    name: str
    dtype: str
    shape: tuple[int, ...]
    indices: NDArray[Any]
    values: NDArray[Any]
    indices_at: int
    """Offset of the indices in the delta's body, bytes."""
    values_at: int

    @property
    def bytewise(self) -> bool:
        """Whether indices count bytes."""
        return self.dtype not in WIDTHS

    @property
    def size_bytes(self) -> int:
        """Bytes of the whole tensor."""
        return prod(self.shape) * SAFETENSORS_DTYPES[self.dtype].bits // 8


class Delta(Mapping[str, Changed]):
    """Maps the names of changed tensors to their changes. Raises LocalError if `raw` is not a valid delta."""

    def __init__(self, raw: NDArray[np.uint8]) -> None:
        try:
            start = LENGTH_BYTES + header_length(raw[:LENGTH_BYTES].tobytes(), raw.size)
            entries, metadata = decode_header(np.ascontiguousarray(raw[LENGTH_BYTES:start]).data, Place)
        except HeaderError as error:
            raise LocalError(f"the daemon sent a delta that {error}", remedy="try again") from None
        self._words = _decoded(metadata or b"{}", dict[str, str])
        self.relative = self._words.get("format") == RELATIVE_FORMAT
        """Whether it has steps instead of values."""
        if self._words.get("format") != FORMAT and not self.relative:
            raise LocalError(f"the daemon sent {self._words.get('format', 'something')!r}, not a {FORMAT!r}")
        self.body = raw[start:]
        """(n,) uint8: everything behind the header, the widest entries first."""
        self.formats = _decoded(self._words.get("tensors", "{}").encode(), dict[str, tuple[str, tuple[int, ...]]])
        """The safetensors dtype and the shape of each changed tensor."""
        self.columns = self._read(entries)
        """For code that handles all tensors at once. It is not part of the public interface."""

    def _read(self, entries: dict[str, Place]) -> _Columns:
        """Check all tensors together: a delta can have 100,000 of them, with a few changes each."""
        absent = Place()
        indices = [entries.get(f"{name}.indices", absent) for name in self.formats]
        values = [entries.get(f"{name}.values", absent) for name in self.formats]
        try:
            value_widths, limits = _pairs(map(cache(_width_and_count), self.formats.values()))
            indices_at, indices_end = _pairs(entry.data_offsets for entry in indices)
            values_at, values_end = _pairs(entry.data_offsets for entry in values)
        except OverflowError:
            raise LocalError("the daemon sent a delta with an impossibly large shape or offset") from None
        self._require((indices_end != -1) & (values_end != -1) & (value_widths > 0), "without indices or values")
        index_widths = np.array([_INDEX_WIDTHS.get(entry.dtype, 0) for entry in indices], np.int64)
        self._require(index_widths > 0, "with invalid indices")
        for first, end, widths in (indices_at, indices_end, index_widths), (values_at, values_end, value_widths):
            inside = (first >= 0) & (first <= end) & (end <= self.body.size)
            self._require(inside & ((first | end) & (widths - 1) == 0), "with invalid offsets")
        counts = (indices_end - indices_at) // index_widths
        valid = counts * value_widths == values_end - values_at
        for width in _INDEX_WIDTHS.values():
            if (rows := np.flatnonzero((index_widths == width) & (counts > 0))).size:
                numbers = self.body[: self.body.size // width * width].view(f"<i{width}")
                first, end = indices_at[rows] // width, indices_end[rows] // width
                valid[rows] &= (numbers[first] >= 0) & (numbers[end - 1] < limits[rows]) & _rise(numbers, first, end)
        self._require(valid, "with invalid indices")
        kinds = self._column("kinds", ">u1").astype(np.int64)
        if self.relative:
            self._require(kinds < len(Kind), "with an unknown kind")
            self._require(_KIND_BITS[kinds] <= 8 * value_widths, "with too wide a kind")
        sums = (self._column(key, ">u8").astype(np.uint64) for key in ("from_sums", "to_sums"))
        return _Columns(counts, indices_at, index_widths, values_at, value_widths, kinds, *sums)

    def _column(self, key: str, dtype: str) -> NDArray[Any]:
        """Read a relative delta's hexadecimal numbers, one for each changed tensor."""
        try:
            data = bytes.fromhex(self._words.get(key, "")) if self.relative else b""
            return np.frombuffer(data, dtype).reshape(len(self) if self.relative else 0)
        except ValueError:
            raise LocalError(f"the daemon sent a relative delta with invalid {key!r}") from None

    def _require(self, valid: NDArray[np.bool_], problem: str) -> None:
        if not valid.all():
            raise LocalError(f"the daemon sent a delta {problem} for {list(self)[int(valid.argmin())]!r}")

    @cached_property
    def _rows(self) -> dict[str, int]:
        return {name: row for row, name in enumerate(self.formats)}

    def __getitem__(self, name: str) -> Changed:
        row, columns = self._rows[name], self.columns
        count, indices_at, values_at = (
            int(each[row]) for each in (columns.counts, columns.indices_at, columns.values_at)
        )
        indices = np.frombuffer(self.body, f"<i{columns.index_widths[row]}", count, indices_at)
        values = np.frombuffer(self.body, f"<u{columns.value_widths[row]}", count, values_at)
        return Changed(name, *self.formats[name], indices, values, indices_at, values_at)

    def __contains__(self, name: object) -> bool:
        return name in self.formats

    def __iter__(self) -> Iterator[str]:
        return iter(self.formats)

    def __len__(self) -> int:
        return len(self.formats)

    @property
    def stream(self) -> str:
        """Its stream."""
        return self._words["stream"]

    @cached_property
    def start(self) -> int:
        """The version that it leads from."""
        return int(self._words["from"])

    @cached_property
    def version(self) -> int:
        """The version that it leads to."""
        return int(self._words["to"])

    @property
    def start_manifest(self) -> str:
        """Identity of the version that it leads from."""
        return self._words["from_manifest"]

    @property
    def manifest(self) -> str:
        """Identity of the version that it leads to."""
        return self._words["to_manifest"]

    @property
    def label(self) -> str:
        """Label of the version that it leads to."""
        return self._words["label"]

    @property
    def elements(self) -> int:
        """Changed elements in all."""
        return int(self.columns.counts.sum())


def buffer_for(size_bytes: int | None) -> NDArray[np.uint8]:
    """Memory for a delta of this size, aligned. Raises LocalError when the daemon did not say the size."""
    if size_bytes is None:
        raise LocalError("the daemon sent a delta without its length", remedy="check the daemon's version")
    return np.empty(size_bytes, np.uint8)


def whole(buffer: NDArray[np.uint8], left_bytes: int) -> Delta:
    """The delta in a buffer that `left_bytes` are missing from. Raises ConnectionLostError for a part of one."""
    if left_bytes:
        raise ConnectionLostError(
            f"{buffer.size - left_bytes} of {buffer.size} bytes of a delta arrived", remedy="try again"
        )
    return Delta(buffer)


def _width_and_count(tensor: tuple[str, tuple[int, ...]]) -> tuple[int, int]:
    """Return the bytes of what a tensor's indices count, or 0 for an unknown dtype, and how many it has of that."""
    dtype, shape = tensor
    if dtype in WIDTHS or dtype not in SAFETENSORS_DTYPES:
        return WIDTHS.get(dtype, 0), prod(shape)
    return 1, prod(shape) * SAFETENSORS_DTYPES[dtype].bits // 8


def _pairs(pairs: Iterable[tuple[int, int]]) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    flat = np.fromiter(itertools.chain.from_iterable(pairs), np.int64)
    return flat[::2], flat[1::2]


def _rise(numbers: NDArray[Any], first: NDArray[np.int64], end: NDArray[np.int64]) -> NDArray[np.bool_]:
    """Return whether the numbers rise strictly within each range."""
    falls, stop = [], int(end.max())
    for at in range(int(first.min()), stop, _CHECKED):
        part = numbers[at : min(at + _CHECKED + 1, stop)]
        falls.append(np.flatnonzero(part[1:] <= part[:-1]) + at + 1)
    places = np.concatenate(falls)
    rising: NDArray[np.bool_] = places.searchsorted(first, "right") == places.searchsorted(end)
    return rising


def _decoded(text: bytes | msgspec.Raw, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(text, type=kind)
    except msgspec.DecodeError as error:
        raise LocalError(f"the daemon sent a delta whose header does not decode ({error})") from None
