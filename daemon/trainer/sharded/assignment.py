"""Give every byte of the checkpoint to exactly one rank."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from ..errors import BadTensorError
from ..tensors.arrays import Spec
from .holdings import Piece


@dataclass(frozen=True)
class Offer:
    """What one rank can supply: the tensors that it knows, and the pieces and sample of each holding."""

    specs: Mapping[str, Spec]
    pieces: Sequence[tuple[Piece, ...]]
    samples: Sequence[bytes]
    has_dtensors: bool


def merged_specs(offers: Sequence[Offer]) -> dict[str, Spec]:
    """Return all ranks' tensors. Raises BadTensorError if two ranks mean different tensors by one name."""
    specs: dict[str, tuple[int, Spec]] = {}
    samples: dict[Piece, tuple[int, bytes]] = {}
    for rank, offer in enumerate(offers):
        for name, spec in offer.specs.items():
            other, known = specs.setdefault(name, (rank, spec))
            if known != spec:
                raise _ambiguous(f"tensor {name!r} is {known} on rank {other} but {spec} on rank {rank}")
        for pieces, sample in zip(offer.pieces, offer.samples, strict=True):
            other, seen = samples.setdefault(pieces[0], (rank, sample)) if sample else (rank, sample)
            if seen != sample:
                raise _ambiguous(f"tensor {pieces[0].name!r} has different values on ranks {other} and {rank}")
    return {name: spec for name, (_, spec) in specs.items()}


def assign(offers: Sequence[Offer], nodes: Sequence[bytes], specs: Mapping[str, Spec]) -> list[bytearray]:
    """Return for each rank a flag per holding that says whether it owns it. `nodes` has each rank's node.

    A replicated holding goes to the least loaded node. Equal offers give an equal result, so that each node meets the
    same bytes again after a restart. Raises BadTensorError if shards overlap or leave a gap.
    """
    holders: defaultdict[tuple[Piece, ...], dict[int, int]] = defaultdict(dict)
    for rank, offer in enumerate(offers):
        for number, pieces in enumerate(offer.pieces):
            holders[pieces][rank] = number
    _check_tiling((piece for pieces in holders for piece in pieces), specs)
    owned = [bytearray(len(offer.pieces)) for offer in offers]
    load: Counter[int | bytes] = Counter()
    for pieces in sorted(holders, key=lambda pieces: (len(holders[pieces]), -_size(pieces))):
        rank = min(holders[pieces], key=lambda rank: (load[nodes[rank]], load[rank]))
        owned[rank][holders[pieces][rank]] = True
        load.update({rank: _size(pieces), nodes[rank]: _size(pieces)})
    return owned


def _check_tiling(pieces: Iterable[Piece], specs: Mapping[str, Spec]) -> None:
    ends = dict.fromkeys(specs, 0)
    for name, offset, size in sorted(pieces):
        ends[name] = offset + size if ends[name] == offset else -1
    for name, end in ends.items():
        if end != specs[name].size_bytes:
            raise _ambiguous(f"the ranks' shards of tensor {name!r} overlap or leave a gap")


def _size(pieces: Iterable[Piece]) -> int:
    return sum(piece.size for piece in pieces)


def _ambiguous(problem: str) -> BadTensorError:
    return BadTensorError(
        problem, remedy="give layers and experts their global names, and shards as DTensors or patchswarm.Shard"
    )
