"""Work out from DTensor placements which bytes of the checkpoint this rank can supply."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import prod
from typing import Any, Final, NamedTuple

from ..arrays import Reader
from ..errors import BadTensorError
from ..export import Export, Group, gathered
from ..transport.ranges import copy_range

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
        return any(map(_is_dtensor, self.group.inputs.values()))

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
    return [
        _holding(group, export)
        for group in export.groups
        if all(each.device_mesh.get_coordinate() is not None for each in group.inputs.values() if _is_dtensor(each))
    ]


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


def _holding(group: Group, export: Export) -> Holding:
    views = group.views or {}
    in_place = views and all(view.contiguous for view in views.values())
    rows = _local_rows(*next(iter(group.inputs.items()))) if in_place else None
    if rows is None:
        return Holding(group, tuple(Piece(output, 0, export.specs[output].size_bytes) for output in group.outputs))
    local, first = rows
    pieces, starts, end = [], [], first + prod(local.shape)
    for output, view in views.items():
        low, high = max(first, view.offset), min(end, view.offset + prod(view.shape))
        if low < high:
            size, count = export.specs[output].size_bytes, prod(view.shape)
            pieces.append(Piece(output, (low - view.offset) * size // count, (high - low) * size // count))
            starts.append((low - first) * size // count)
    return Holding(group, tuple(pieces), local, tuple(starts))


def _local_rows(name: str, tensor: Any) -> tuple[Any, int] | None:
    """Return the local tensor and the index of its first element, or None unless it is one run of rows."""
    if not _is_dtensor(tensor):
        return tensor, 0
    shard, mesh = sys.modules["torch.distributed.tensor"].Shard, tensor.device_mesh
    first, count = 0, tensor.shape[0] if tensor.ndim else 1
    for placement, index, ranks in zip(tensor.placements, mesh.get_coordinate(), mesh.shape, strict=True):
        if placement.is_replicate() or ranks == 1:
            continue
        if type(placement) is not shard or placement.dim != 0:  # a strided shard may be a subclass
            return None
        each = -(-count // ranks)  # as torch.chunk splits: the last ranks get fewer rows, or none
        before = min(index * each, count)
        first, count = first + before, min(each, count - before)
    local, width = tensor.to_local(), prod(tensor.shape[1:])
    if local.numel() != count * width:
        raise BadTensorError(
            f"tensor {name!r} has a local shard of shape {list(local.shape)}, but its placements mean {count} rows",
            remedy="use the shard sizes of torch.chunk",
        )
    return local, first * width


def _is_dtensor(tensor: Any) -> bool:
    return hasattr(tensor, "full_tensor")
