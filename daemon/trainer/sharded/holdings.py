"""Name the byte ranges of the checkpoint that a rank can supply without help.

A publish uses `Piece`. `Holding` is the released form of a `Supply`, which gathers what `exchange` now swaps.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from ..tensors.arrays import Reader
from ..tensors.boxes import flat_index
from ..tensors.description import Export, Group, gathered
from ..transport.ranges import copy_range
from .parts import Parts, extent

_SAMPLE_BYTES: Final = 32


class Piece(NamedTuple):
    """A byte range of one of the checkpoint's tensors."""

    name: str
    offset: int
    size: int


@dataclass(frozen=True, slots=True)
class Holding:
    """The pieces that this rank can make from one group of tensors."""

    group: Group
    pieces: tuple[Piece, ...]
    local: Any = None
    """The rank's own rows, if the pieces are cut from them. Otherwise the group is gathered and converted."""
    starts: tuple[int, ...] = ()
    """Each piece's byte offset in `local`, after the cast."""

    @property
    def is_distributed(self) -> bool:
        """Whether the group has a DTensor."""
        return any(hasattr(each, "full_tensor") for each in self.group.inputs.values())

    def sources(self) -> Iterator[tuple[Piece, Any, int]]:
        """Return each piece with its tensor and its offset there.

        A gather happens at once, so all ranks of the mesh must call this. Only the owner needs to iterate.
        """
        if self.local is not None:
            return ((piece, self.local, start) for piece, start in zip(self.pieces, self.starts, strict=True))
        return self._converted({name: gathered(tensor) for name, tensor in self.group.inputs.items()})

    def _converted(self, whole: dict[str, Any]) -> Iterator[tuple[Piece, Any, int]]:
        for piece, (_, tensor) in zip(self.pieces, self.group.convert(whole), strict=True):
            yield piece, tensor, 0


def holdings_of(export: Export) -> list[Holding]:
    """Return this rank's holdings, without communication. Raises BadTensorError."""
    parts, holdings = Parts(export), []
    for group in export.groups:
        held = [(name, *each) for name in group.outputs for each in parts.boxes.get(name, {}).items()]
        if group.views and all(box.shape[1:] == extent(export.specs[name])[1:] for name, box, _ in held):
            for name, box, local in held:
                spec = export.specs[name]
                offset, size = flat_index(box.start, extent(spec)) * spec.width_bytes, box.elements * spec.width_bytes
                holdings.append(Holding(group, (Piece(name, offset, size),), local, (0,)))
        elif held or not parts.conversions.keys().isdisjoint(group.outputs):
            holdings.append(
                Holding(group, tuple(Piece(name, 0, export.specs[name].size_bytes) for name in group.outputs))
            )
    return holdings


def sample(holding: Holding, export: Export, reader: Reader) -> bytes:
    """Return a few bytes of a plain matrix, to tell replicas from different tensors that share a name.

    Vectors give none: running statistics rightly differ between replicas.
    """
    return samples([holding], export, reader)[0]


def samples(holdings: Sequence[Holding], export: Export, reader: Reader) -> list[bytes]:
    """Return the `sample` of each holding, in one transfer from their device."""
    with reader.batch():
        buffers = [_read_sample(each, export, reader) for each in holdings]
    return list(map(bytes, buffers))


def _read_sample(holding: Holding, export: Export, reader: Reader) -> bytearray:
    if holding.is_distributed or holding.local is None or len(holding.local.shape) < 2 or not holding.pieces:
        return bytearray()
    piece, tensor, start = next(holding.sources())
    data = bytearray(min(_SAMPLE_BYTES, piece.size))
    copy_range(reader, piece.name, tensor, export.specs[piece.name], start + piece.size - len(data), memoryview(data))
    return data
