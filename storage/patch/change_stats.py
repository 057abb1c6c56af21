"""Compare two checkpoint directories: what changed, by how much, and the size of the patch between them.

Both are read once, tile by tile, in constant memory. The patch is encoded with the publisher's codec, so its size
differs from a published one only by code tables and chunk boundaries.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import Final

import msgspec
import numpy as np

from ...protocol.change_stats import DISTANCES, Counts, Tally, exponent_of
from ...protocol.codec.chunk import CodecOptions, Span, encode_spans
from ...protocol.dtypes import SAFETENSORS_KINDS, Kind
from ...protocol.wire.encryption import TAG_BYTES
from ...protocol.wire.layout import Placed, Role, match_regions
from ..checkpoint.reader import Source
from ..errors import NotComparableError
from .encoder import MAX_CONTENTS

TILE_BYTES: Final = 4 * 1024 * 1024
CALL_BYTES: Final = 32 * 1024 * 1024
"""The input bytes of one encoder call, which are about as many as one job of a publish gets."""

_LAYER: Final = re.compile(r"(?<![^./])\d+(?![^./])")


class Part(msgspec.Struct, frozen=True, kw_only=True):
    """The changes in the elements of one dtype or of one group of tensors."""

    name: str
    tensors: int
    elements: int
    changed: int
    changed_fraction: float


class ExponentPart(msgspec.Struct, frozen=True, kw_only=True):
    """The changes in the elements of one dtype whose old value has this binary `exponent`.

    The lowest exponent also holds zeros and subnormal values, the highest infinities and NaNs where the dtype has them.
    """

    dtype: str
    exponent: int
    elements: int
    changed: int
    changed_fraction: float


class Distance(msgspec.Struct, frozen=True, kw_only=True):
    """The changed elements that moved by `least` to `most` ULPs or, for integers, by that difference."""

    least: int
    most: int
    changed: int


class ChangeStats(msgspec.Struct, frozen=True, kw_only=True):
    """The statistics of the changes between two checkpoints. A complex number counts as two elements."""

    elements: int
    changed: int
    changed_fraction: float
    full_bytes: int
    """The size of the whole new version, including its side files."""
    patch_bytes: int
    """The encrypted size of all chunks of the patch."""
    tensor_patch_bytes: int
    """The part of `patch_bytes` that encodes tensors."""
    bound_bytes: float
    """A lower bound on `tensor_patch_bytes`.

    It is the entropy of the changed positions, given tensor and exponent, plus that of the steps, given the exponent.
    """
    bound_reached: float
    """`bound_bytes` over `tensor_patch_bytes`, 1 when nothing changed."""
    dtypes: list[Part]
    groups: list[Part]
    """The changes by tensor name, with layer numbers replaced by `*`, in the order of the checkpoint."""
    exponents: list[ExponentPart]
    distances: list[Distance]
    one_band_patch_bytes: int = 0
    """The value of `patch_bytes` with one band. Hosts that rebuild on demand get such patches."""


def group_of(name: str) -> str:
    """The group of a tensor: its name with every part that is a number replaced by `*`."""
    return _LAYER.sub("*", name)


def dtype_name(dtype: str, kind: Kind) -> str:
    """Return a tensor's dtype, followed by its element kind if the codec treats it as another type."""
    return dtype if SAFETENSORS_KINDS.get(dtype, Kind.BYTES) is kind or dtype == "C64" else f"{dtype} as {kind.name}"


def compare_checkpoints(
    old: Source, new: Source, *, codec: CodecOptions, progress: Callable[[int, int], None] = lambda _done, _total: None
) -> ChangeStats:
    """Compare two scanned checkpoints. `progress(done, total)` gets bytes of the new one.

    Raises NotComparableError when their tensors are not the same, SourceChangedError when files change meanwhile.
    """
    match = _matching(old, new)
    tensors = _Encoder(codec)
    others = _Encoder(codec)
    one_band = _Encoder(replace(codec, bands=1))
    seen = _Seen()
    total, done = new.layout.size, 0
    places = list(old.layout.placed())
    for placed in new.layout.placed():
        region = placed.region
        is_tensor = region.role is Role.TENSOR
        counts = Counts(region.kind) if is_tensor else None
        source = places[match[placed.number]] if match[placed.number] >= 0 else None
        for first in range(0, region.size, TILE_BYTES):
            size = min(TILE_BYTES, region.size - first)
            after = new.read(placed.file, placed.offset + first, size)
            before = old.read(source.file, source.offset + first, size) if source is not None else None
            if counts is not None and before is not None:
                counts.see(before, after)
            for encoder in (tensors if is_tensor else others, one_band):
                encoder.add(Span(placed.number, region.kind, first, before, after))
            done += size
            progress(done, total)
        if counts is not None:
            seen.add(placed, counts)
    old.check_unchanged()
    new.check_unchanged()
    found = seen.result(total, tensors.finish(), others.finish())
    return msgspec.structs.replace(found, one_band_patch_bytes=one_band.finish())


def _matching(old: Source, new: Source) -> list[int]:
    """Return the number of the matching old region for each region of the new layout. Raises NotComparableError."""
    match = match_regions(old.layout, new.layout)
    after = [placed for placed in new.layout.placed() if placed.region.role is Role.TENSOR]
    before = [placed for placed in old.layout.placed() if placed.region.role is Role.TENSOR]
    for source, has in ((old, before), (new, after)):
        if not has:
            raise NotComparableError(f"{source.directory} has no tensors: give a directory with safetensors files")
    known = {placed.region.name: placed for placed in before}
    for placed in after:
        if match[placed.number] < 0:
            raise _apart(old, new, placed.region.name, known.get(placed.region.name), placed)
    gone = known.keys() - {placed.region.name for placed in after}
    if gone:
        raise _apart(old, new, min(gone), known[min(gone)], None)
    return match


def _apart(old: Source, new: Source, name: str, before: Placed | None, after: Placed | None) -> NotComparableError:
    """Return the error for a tensor that is missing from one checkpoint, or has another dtype or shape there."""
    if before is None:
        what = f"is in {new.directory} and not in {old.directory}"
    elif after is None:
        what = f"is in {old.directory} and not in {new.directory}"
    else:
        what = f"is {_form(before)} in {old.directory} and {_form(after)} in {new.directory}"
    return NotComparableError(f"tensor {name!r} {what}: give two versions of the same model in the same dtypes")


def _form(placed: Placed) -> str:
    return f"{placed.region.dtype} {list(placed.region.shape)}"


class _Encoder:
    """Encodes spans as they are added, and counts the size of the resulting chunks."""

    def __init__(self, codec: CodecOptions) -> None:
        self._codec = codec
        self._spans: list[Span] = []
        self._waiting = 0
        self._sealed_bytes = 0

    def add(self, span: Span) -> None:
        """Add a span. Its arrays are kept until there is enough input for one encoder call."""
        self._spans.append(span)
        self._waiting += span.new.size
        if self._waiting >= CALL_BYTES:
            self._encode()

    def finish(self) -> int:
        """Return the encrypted size of all chunks."""
        self._encode()
        return self._sealed_bytes

    def _encode(self) -> None:
        for chunk in encode_spans(self._spans, self._codec, MAX_CONTENTS):
            self._sealed_bytes += len(chunk.data) + TAG_BYTES
        self._spans, self._waiting = [], 0


@dataclass(slots=True)
class _Sum:
    tensors: int = 0
    elements: int = 0
    changed: int = 0

    def add(self, elements: int, changed: int) -> None:
        self.tensors += 1
        self.elements += elements
        self.changed += changed

    def part(self, name: str) -> Part:
        return Part(
            name=name,
            tensors=self.tensors,
            elements=self.elements,
            changed=self.changed,
            changed_fraction=_fraction(self.changed, self.elements),
        )


@dataclass(slots=True)
class _Seen:
    """Tensors seen so far: sums by group, and a tally for each dtype and kind."""

    groups: dict[str, _Sum] = field(default_factory=dict)
    dtypes: dict[str, _Sum] = field(default_factory=dict)
    tallies: dict[tuple[str, Kind], Tally] = field(default_factory=dict)

    def add(self, placed: Placed, counts: Counts) -> None:
        """Add the counts of a complete tensor."""
        region = placed.region
        dtype = dtype_name(region.dtype, region.kind)
        elements, changed = int(counts.present.sum()), int(counts.changed.sum())
        self.groups.setdefault(group_of(region.name), _Sum()).add(elements, changed)
        self.dtypes.setdefault(dtype, _Sum()).add(elements, changed)
        self.tallies.setdefault((dtype, region.kind), Tally(region.kind)).add(counts)

    def result(self, full_bytes: int, tensor_patch_bytes: int, other_patch_bytes: int) -> ChangeStats:
        """Return the statistics of all tensors that were added."""
        elements = sum(part.elements for part in self.dtypes.values())
        changed = sum(part.changed for part in self.dtypes.values())
        bound = sum(tally.bound_bytes for tally in self.tallies.values())
        return ChangeStats(
            elements=elements,
            changed=changed,
            changed_fraction=_fraction(changed, elements),
            full_bytes=full_bytes,
            patch_bytes=tensor_patch_bytes + other_patch_bytes,
            tensor_patch_bytes=tensor_patch_bytes,
            bound_bytes=bound,
            bound_reached=bound / tensor_patch_bytes if tensor_patch_bytes else 1.0,
            dtypes=[part.part(name) for name, part in self.dtypes.items()],
            groups=[part.part(name) for name, part in self.groups.items()],
            exponents=[part for (dtype, _), tally in self.tallies.items() for part in _exponents(dtype, tally.whole)],
            distances=_distances(self.tallies.values()),
        )


def _exponents(dtype: str, counts: Counts) -> Iterator[ExponentPart]:
    for context in np.flatnonzero(counts.present).tolist():
        exponent = exponent_of(counts.kind, context)
        if exponent is not None:
            elements, changed = int(counts.present[context]), int(counts.changed[context])
            yield ExponentPart(
                dtype=dtype,
                exponent=exponent,
                elements=elements,
                changed=changed,
                changed_fraction=_fraction(changed, elements),
            )


def _distances(tallies: Iterable[Tally]) -> list[Distance]:
    """Return the histogram of how far elements moved, up to the last bucket that is not empty."""
    counts = np.zeros(DISTANCES, np.int64)
    for tally in tallies:
        counts += tally.whole.distances
    far = int(np.flatnonzero(counts).max(initial=-1)) + 1
    return [
        Distance(least=2 ** (c - 1) + 1 if c else 1, most=2**c, changed=count)
        for c, count in enumerate(counts[:far].tolist())
    ]


def _fraction(changed: int, elements: int) -> float:
    return changed / elements if elements else 0.0
