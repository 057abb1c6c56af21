"""Define the encoder's input, options and output, and group spans into the input of one record."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray

from ...dtypes import Kind, width_bytes
from ..format.record import Segment
from ..format.ulp import elements_of, order_of

SMALL: Final = 32 << 10
"""A span below this size is left out of its group if it is unchanged."""


@dataclass(frozen=True, slots=True)
class Span:
    """One contiguous, element-aligned run of bytes of one region.

    `region` (u32) is the region's number in the new version's layout. `offset` (u64) counts bytes from the region's
    start, and is a multiple of the element's width. `new` is a contiguous uint8 array of whole elements, which may be
    unaligned in memory. `old` has the same bytes of the parent version, or is None if there are none to compare with.
    """

    region: int
    kind: Kind
    offset: int
    old: NDArray[np.uint8] | None
    new: NDArray[np.uint8]

    def part(self, start: int, end: int) -> Span:
        """Return the bytes from `start` up to `end` as a span of their own."""
        old = None if self.old is None else self.old[start:end]
        return Span(self.region, self.kind, self.offset + start, old, self.new[start:end])


@dataclass(frozen=True, slots=True)
class CodecOptions:
    """The settings that trade size against speed.

    `bands` ranges from 1 (fastest) to 16, and about 12 gives the smallest patches. `fast_dense` compresses dense
    records with lz4 instead of zstd, for links that are faster than zstd. `zstd_level` applies to dense records.
    """

    bands: int = 4
    fast_dense: bool = False
    zstd_level: int = 1

    def __post_init__(self) -> None:
        if not 1 <= self.bands <= 16:
            raise ValueError(f"bands must be 1 to 16, not {self.bands}")


@dataclass(frozen=True, slots=True)
class EncodedChunk:
    """A chunk's plaintext and its statistics.

    Its records cover `raw_bytes` bytes with `elements` elements. `changed` of these differ from the parent, or all if
    there is none. `payload_bytes` of `data` are entropy-coded events or planes, and the rest is framing.
    """

    data: bytes
    elements: int
    changed: int
    raw_bytes: int
    payload_bytes: int
    records: int


class SpanGroup:
    """The spans that may become one record. They are of one kind, and either all or none of them have old bytes."""

    def __init__(self, spans: Sequence[Span]) -> None:
        self.spans = spans
        self.kind = spans[0].kind
        self.size = sum(span.new.size for span in spans)
        # In Python 3.11, `cached_property` would make all threads share one lock.
        self._old: NDArray[Any] | None = None
        self._new: NDArray[Any] | None = None
        self._changed: int | None = None

    @property
    def segments(self) -> list[Segment]:
        """The ranges that the spans cover."""
        return [Segment(span.region, span.offset, span.new.size) for span in self.spans]

    @property
    def old(self) -> NDArray[Any] | None:
        """The old elements of all spans as one array, or None if there are none."""
        if self._old is None and self.spans[0].old is not None:
            self._old = self._elements([span.old for span in self.spans if span.old is not None])
        return self._old

    @property
    def new(self) -> NDArray[Any]:
        """The new elements of all spans as one array."""
        if self._new is None:
            self._new = self._elements([span.new for span in self.spans])
        return self._new

    @property
    def changed(self) -> int:
        """The number of elements that differ. Without old bytes, that is all of them."""
        if self._changed is None:
            self._changed = self.new.size if self.old is None else int(np.count_nonzero(self.old != self.new))
        return self._changed

    def halves(self) -> list[SpanGroup]:
        """Return two groups of about equal size, or one if this is a single element."""
        width = width_bytes(self.kind)
        left, first, second = self.size // 2 // width * width, [], []
        for span in self.spans:
            if left >= span.new.size:
                first.append(span)
            elif left <= 0:
                second.append(span)
            else:
                first.append(span.part(0, left))
                second.append(span.part(left, span.new.size))
            left -= span.new.size
        return [SpanGroup(side) for side in (first, second) if side]

    def _elements(self, parts: Sequence[NDArray[np.uint8]]) -> NDArray[Any]:
        return elements_of(parts[0] if len(parts) == 1 else np.concatenate(parts), order_of(self.kind))


def group_spans(spans: Iterable[Span]) -> dict[tuple[Kind, bool], list[Span]]:
    """Sort the non-empty spans by kind and by whether they have old bytes."""
    groups: dict[tuple[Kind, bool], list[Span]] = {}
    for span in spans:
        if span.new.size:
            groups.setdefault((span.kind, span.old is not None), []).append(span)
    return groups


def bounded_groups(spans: Iterable[Span], limit: int) -> Iterator[SpanGroup]:
    """Yield the spans as groups of at most `limit` bytes, without the small spans that are unchanged."""
    for (kind, _), members in group_spans(spans).items():
        most = limit - limit % width_bytes(kind)
        group: list[Span] = []
        size = 0
        for span in (whole.part(at, at + most) for whole in members for at in range(0, whole.new.size, most)):
            if span.new.size < SMALL and span.old is not None and span.old.tobytes() == span.new.tobytes():
                continue
            if size + span.new.size > most:
                yield SpanGroup(group)
                group, size = [], 0
            group.append(span)
            size += span.new.size
        if group:
            yield SpanGroup(group)
