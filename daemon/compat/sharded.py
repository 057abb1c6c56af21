"""Keep the released holdings and offers of a sharded publish, which itself uses `Parts` and `RankInventory`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from ..trainer.sharded.assignment import Piece, check_replicas, choose_owners, merge_specs
from ..trainer.sharded.parts import Parts, extent
from ..trainer.tensors.arrays import Reader, Spec
from ..trainer.tensors.boxes import flat_index
from ..trainer.tensors.description import Export, Group, gathered
from ..trainer.transport.ranges import copy_range

_SAMPLE_BYTES: Final = 32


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
    if holding.is_distributed or holding.local is None or len(holding.local.shape) < 2 or not holding.pieces:
        return b""
    piece, tensor, start = next(holding.sources())
    data = bytearray(min(_SAMPLE_BYTES, piece.size))
    copy_range(reader, piece.name, tensor, export.specs[piece.name], start + piece.size - len(data), memoryview(data))
    reader.flush()
    return bytes(data)


@dataclass(frozen=True)
class Offer:
    """The tensors that one rank knows, and the pieces and the sample of each of its holdings."""

    specs: Mapping[str, Spec]
    pieces: Sequence[tuple[Piece, ...]]
    samples: Sequence[bytes]
    has_dtensors: bool


def merged_specs(offers: Sequence[Offer]) -> dict[str, Spec]:
    """Return all ranks' tensors. Raises BadTensorError if two ranks mean different tensors by one name."""
    specs = merge_specs(each.specs for each in offers)
    check_replicas(
        {pieces[0]: data for pieces, data in zip(each.pieces, each.samples, strict=True) if data} for each in offers
    )
    return specs


def assign(offers: Sequence[Offer], nodes: Sequence[bytes], specs: Mapping[str, Spec]) -> list[bytearray]:
    """Return for each rank a flag per holding that says whether it owns it, as `choose_owners` decides."""
    owners = choose_owners([each.pieces for each in offers], nodes, specs)
    return [bytearray(owners[pieces] == rank for pieces in each.pieces) for rank, each in enumerate(offers)]
