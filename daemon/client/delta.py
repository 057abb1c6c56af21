"""Parse a delta into changed indices and new values, or steps, per tensor, without copying."""

from __future__ import annotations

import itertools
import struct
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, cached_property, lru_cache
from math import prod
from typing import Any, Final, TypeVar

import msgspec
import numpy as np
from numpy.typing import NDArray

from ...protocol import mapped_delta
from ...protocol.dtypes import BITS, SAFETENSORS_DTYPES, WIDTHS, Kind
from ...protocol.safetensors import LENGTH_BYTES, HeaderError, Place, decode_header, header_length
from ...storage.limits import usable_threads
from ...storage.parallel import for_each
from ..ipc.errors import ConnectionLostError, LocalError
from ..ipc.schemas import FORMAT, RELATIVE_FORMAT

MAX_READER_THREADS: Final = 8
"""The most threads that one reader uses. A host has about this many cores per rank."""
THREAD_CHANGES: Final = 1 << 19
"""The fewest changes that are worth a thread."""

_INDEX_WIDTHS: Final = {"I32": 4, "I64": 8}
_CHECKED: Final = 1 << 20
_COMPILED_CHANGES: Final = 1 << 24
"""A relative delta of this size is checked by a kernel, since `apply_delta` and the engines load numba anyway."""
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


class Tensors:
    """The list of a version's tensors. Deltas with the same list share this object, so it can key cached results."""

    def __init__(self, encoded: bytes) -> None:
        self.listed = msgspec.msgpack.decode(encoded, type=mapped_delta.Tensors)
        self.names = np.array([name for name, _ in self.listed], object)
        if len(set(self.names)) != len(self.listed):
            raise LocalError("the daemon sent a delta that lists a tensor twice")
        self.widths, self.limits = _pairs(map(cache(_width_and_count), (each for _, each in self.listed)))


_tensors: Final = lru_cache(maxsize=1)(Tensors)


class Delta(Mapping[str, Changed]):
    """Maps the names of changed tensors to their changes. Raises LocalError if `raw` is not a valid delta."""

    body: NDArray[np.uint8]
    """(n,) uint8: the indices and values, each aligned. A relative delta may have other bytes between them."""
    relative: bool
    """Whether it has steps instead of values."""

    def __init__(self, raw: NDArray[np.uint8]) -> None:
        self.size_bytes = raw.size
        """Its size as a safetensors file."""
        self.numbering: tuple[Tensors, NDArray[np.int64]] | None = None
        """All tensors of the version and the numbers of the changed ones, if the daemon has listed them."""
        is_mapped = raw[: len(mapped_delta.MAGIC)].tobytes() == mapped_delta.MAGIC
        try:
            columns, limits = self._read_mapped(raw) if is_mapped else self._read_file(raw)
        except OverflowError:
            raise LocalError("the daemon sent a delta with an impossibly large shape or offset") from None
        self._check(columns, limits)
        self.columns = columns
        """For code that handles all tensors at once. It is not part of the public interface."""

    def _read_mapped(self, raw: NDArray[np.uint8]) -> tuple[_Columns, NDArray[np.int64]]:
        """Return the columns of a `mapped_delta`, and how many elements each changed tensor has."""
        try:
            _, at, size = mapped_delta.PREFIX.unpack_from(raw.data)
            header = msgspec.msgpack.decode(raw[at : at + size].data, type=mapped_delta.Header)
            rows = np.frombuffer(header.rows, "<i8").reshape(-1, len(mapped_delta.COLUMNS)).T.copy()
            numbers, counts, indices_at, index_widths, values_at, kinds, *sums = rows
            tensors = _tensors(header.tensors)
            is_changed = np.zeros(len(tensors.listed), bool)
            is_changed[numbers] = True
        except (struct.error, msgspec.DecodeError, ValueError, IndexError) as error:
            raise LocalError(f"the daemon sent a delta whose header does not decode ({error})") from None
        if np.count_nonzero(is_changed) != numbers.size:
            raise LocalError("the daemon sent a delta that lists a tensor twice")
        self._words, self.size_bytes, self.relative = header.words, header.size_bytes, True
        self.body, self.numbering = raw[:at], (tensors, numbers)
        places = indices_at, index_widths, values_at, tensors.widths[numbers]
        return _Columns(counts, *places, kinds, *(each.view(np.uint64) for each in sums)), tensors.limits[numbers]

    def _read_file(self, raw: NDArray[np.uint8]) -> tuple[_Columns, NDArray[np.int64]]:
        """Return the columns of a delta in safetensors form, and how many elements each changed tensor has."""
        try:
            start = LENGTH_BYTES + header_length(raw[:LENGTH_BYTES].tobytes(), raw.size)
            entries, metadata = decode_header(np.ascontiguousarray(raw[LENGTH_BYTES:start]).data, Place)
        except HeaderError as error:
            raise LocalError(f"the daemon sent a delta that {error}", remedy="try again") from None
        self._words = _decoded(metadata or b"{}", dict[str, str])
        self.relative = self._words.get("format") == RELATIVE_FORMAT
        if self._words.get("format") != FORMAT and not self.relative:
            raise LocalError(f"the daemon sent {self._words.get('format', 'something')!r}, not a {FORMAT!r}")
        self.body = raw[start:]
        self.formats = _decoded(self._words.get("tensors", "{}").encode(), dict[str, tuple[str, tuple[int, ...]]])
        absent = Place()
        indices = [entries.get(f"{name}.indices", absent) for name in self.formats]
        values = [entries.get(f"{name}.values", absent) for name in self.formats]
        value_widths, limits = _pairs(map(cache(_width_and_count), self.formats.values()))
        indices_at, indices_end = _pairs(entry.data_offsets for entry in indices)
        values_at, values_end = _pairs(entry.data_offsets for entry in values)
        self._require((indices_end != -1) & (values_end != -1) & (value_widths > 0), "without indices or values")
        index_widths = np.array([_INDEX_WIDTHS.get(entry.dtype, 0) for entry in indices], np.int64)
        self._require(index_widths > 0, "with invalid indices")
        self._check_places(indices_at, indices_end, index_widths)
        self._check_places(values_at, values_end, value_widths)
        counts = (indices_end - indices_at) // index_widths
        self._require(counts * value_widths == values_end - values_at, "with invalid indices")
        kinds = self._column("kinds", ">u1").astype(np.int64)
        sums = (self._column(key, ">u8").astype(np.uint64) for key in ("from_sums", "to_sums"))
        return _Columns(counts, indices_at, index_widths, values_at, value_widths, kinds, *sums), limits

    def _check(self, columns: _Columns, limits: NDArray[np.int64]) -> None:
        """Check all tensors together: a delta can have 100,000 of them, with a few changes each."""
        counts, index_widths, value_widths = columns.counts, columns.index_widths, columns.value_widths
        valid = ((index_widths == 4) | (index_widths == 8)) & (counts >= 0) & (counts <= self.body.size)
        self._require(valid & (value_widths > 0), "with invalid indices")
        for first, widths in (columns.indices_at, index_widths), (columns.values_at, value_widths):
            self._check_places(first, first + counts * widths, widths)
        for width in _INDEX_WIDTHS.values():
            if (rows := np.flatnonzero((index_widths == width) & (counts > 0))).size:
                numbers = self.body[: self.body.size // width * width].view(f"<i{width}")
                first = columns.indices_at[rows] // width
                end = first + counts[rows]
                is_large = self.relative and counts.sum() >= _COMPILED_CHANGES
                rise = _rise_compiled if is_large and width == 4 else _rise
                valid[rows] = rise(numbers, first, end) & (numbers[first] >= 0) & (numbers[end - 1] < limits[rows])
        self._require(valid, "with invalid indices")
        if self.relative:
            self._require((columns.kinds >= 0) & (columns.kinds < len(Kind)), "with an unknown element kind")
            self._require(
                _KIND_BITS[columns.kinds] <= 8 * value_widths, "with an element kind that is wider than its values"
            )

    def _check_places(self, first: NDArray[np.int64], end: NDArray[np.int64], widths: NDArray[np.int64]) -> None:
        inside = (first >= 0) & (first <= end) & (end <= self.body.size)
        self._require(inside & ((first | end) & (widths - 1) == 0), "with invalid offsets")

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
    def formats(self) -> dict[str, tuple[str, tuple[int, ...]]]:
        """The safetensors dtype and the shape of each changed tensor."""
        assert self.numbering is not None, "`_read_file` sets them"
        tensors, numbers = self.numbering
        return dict(map(tensors.listed.__getitem__, numbers.tolist()))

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
        if self.numbering is None:
            return iter(self.formats)
        tensors, numbers = self.numbering
        return iter(tensors.names[numbers])

    def __len__(self) -> int:
        return len(self.numbering[1] if self.numbering else self.formats)

    @property
    def stream(self) -> str:
        """The name of the delta's stream."""
        return self._words["stream"]

    @cached_property
    def start(self) -> int:
        """The version from which the delta leads."""
        return int(self._words["from"])

    @cached_property
    def version(self) -> int:
        """The version to which the delta leads."""
        return int(self._words["to"])

    @property
    def start_manifest(self) -> str:
        """The manifest digest of `start`."""
        return self._words["from_manifest"]

    @property
    def manifest(self) -> str:
        """The manifest digest of `version`."""
        return self._words["to_manifest"]

    @property
    def label(self) -> str:
        """The label of `version`."""
        return self._words["label"]

    @property
    def elements(self) -> int:
        """Changed elements in all."""
        return int(self.columns.counts.sum())


def reader_threads(changes: int) -> int:
    """Return how many threads a reader uses for this many changes."""
    return usable_threads(min(MAX_READER_THREADS, changes // THREAD_CHANGES))


def buffer_for(size_bytes: int | None) -> NDArray[np.uint8]:
    """Memory for a delta of this size, aligned. Raises LocalError when the daemon did not say the size."""
    if size_bytes is None:
        raise LocalError("the daemon sent a delta without its length", remedy="check the daemon's version")
    return np.empty(size_bytes, np.uint8)


def whole(buffer: NDArray[np.uint8], left_bytes: int) -> Delta:
    """Parse a downloaded delta. Raises ConnectionLostError if `left_bytes` of it are still missing."""
    if left_bytes:
        raise ConnectionLostError(
            f"{buffer.size - left_bytes} of {buffer.size} bytes of a delta arrived", remedy="try again"
        )
    return Delta(buffer)


def _width_and_count(tensor: tuple[str, tuple[int, ...]]) -> tuple[int, int]:
    """Return a tensor's element size in bytes (0 for an unknown dtype) and element count. Packed dtypes count bytes."""
    dtype, shape = tensor
    if dtype in WIDTHS or dtype not in SAFETENSORS_DTYPES:
        return WIDTHS.get(dtype, 0), prod(shape)
    return 1, prod(shape) * SAFETENSORS_DTYPES[dtype].bits // 8


def _pairs(pairs: Iterable[tuple[int, int]]) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    flat = np.fromiter(itertools.chain.from_iterable(pairs), np.int64)
    return flat[::2], flat[1::2]


def _rise(numbers: NDArray[Any], first: NDArray[np.int64], end: NDArray[np.int64]) -> NDArray[np.bool_]:
    """Return whether the numbers rise strictly within each range."""
    starts, stops, falls = np.sort(first), np.sort(end), []
    gaps = np.flatnonzero(starts[1:] > stops[:-1] + 1)  # one number may be padding
    runs = zip(starts[np.r_[0, gaps + 1]].tolist(), stops[np.r_[gaps, -1]].tolist(), strict=True)

    def look(piece: slice) -> None:
        part = numbers[piece]
        falls.append((part[1:] <= part[:-1]).nonzero()[0] + (piece.start + 1))

    pieces = (slice(at, min(at + _CHECKED + 1, stop)) for start, stop in runs for at in range(start, stop, _CHECKED))
    for_each(look, pieces, reader_threads(int((end - first).sum())))
    places = np.sort(np.concatenate(falls))
    rising: NDArray[np.bool_] = places.searchsorted(first, "right") == places.searchsorted(end)
    return rising


def _rise_compiled(numbers: NDArray[Any], first: NDArray[np.int64], end: NDArray[np.int64]) -> NDArray[np.bool_]:
    """Like `_rise`, for int32, in one pass of a compiled kernel."""
    try:
        from ...protocol.codec.decode.stepping import count_falls  # brings numba
    except ImportError:  # a reader that takes the steps itself needs only NumPy
        return _rise(numbers, first, end)
    totals, falls = (end - first).cumsum(), np.empty_like(first)
    threads = reader_threads(int(totals[-1]))
    bounds = [*totals.searchsorted(totals[-1] * np.arange(threads) // threads), first.size]
    parts = itertools.starmap(slice, itertools.pairwise(bounds))
    for_each(lambda own: count_falls(numbers.ctypes.data, first[own], end[own], falls[own]), parts, threads)
    return ~falls.astype(bool)


def _decoded(text: bytes | msgspec.Raw, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(text, type=kind)
    except msgspec.DecodeError as error:
        raise LocalError(f"the daemon sent a delta whose header does not decode ({error})") from None
