"""Check that the ranks agree on the checkpoint's tensors, and assign each of its bytes to exactly one rank."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from ..errors import BadTensorError
from ..tensors.arrays import Spec


class Piece(NamedTuple):
    """A byte range of one of the checkpoint's tensors."""

    name: str
    offset: int
    size: int


def merge_specs(by_rank: Iterable[Mapping[str, Spec]]) -> dict[str, Spec]:
    """Return all ranks' tensors. Raises BadTensorError if two ranks give one name different dtypes or shapes."""
    specs: dict[str, tuple[int, Spec]] = {}
    merged: dict[int, object] = {}
    for rank, own in enumerate(by_rank):
        if id(own) in merged:
            continue
        merged[id(own)] = own
        for name, spec in own.items():
            other, known = specs.setdefault(name, (rank, spec))
            if known != spec:
                raise _ambiguous(f"tensor {name!r} is {known} on rank {other} but {spec} on rank {rank}")
    return {name: spec for name, (_, spec) in specs.items()}


def check_replicas(by_rank: Iterable[Mapping[Any, bytes]]) -> None:
    """Raise BadTensorError if two ranks' samples of one part of a tensor differ. Each key has the tensor's `name`."""
    samples: dict[Any, tuple[int, bytes]] = {}
    for rank, own in enumerate(by_rank):
        for part, sample in own.items():
            other, seen = samples.setdefault(part, (rank, sample))
            if seen != sample:
                raise _ambiguous(f"tensor {part.name!r} has different values on ranks {other} and {rank}")


def choose_owners(
    offered: Sequence[Iterable[tuple[Piece, ...]]], nodes: Sequence[bytes], specs: Mapping[str, Spec]
) -> dict[tuple[Piece, ...], int]:
    """Return the rank that supplies each tuple of pieces. `offered` and `nodes` have an entry for each rank.

    Pieces that several ranks offer go to the least loaded node. Equal offers give an equal result, so that each node
    encodes the same bytes again after a restart. Raises BadTensorError if pieces overlap or leave a gap.
    """
    holders: defaultdict[tuple[Piece, ...], list[int]] = defaultdict(list)
    for rank, own in enumerate(offered):
        for pieces in own:
            holders[pieces].append(rank)
    _check_tiling((piece for pieces in holders for piece in pieces), specs)
    owners = {}
    load: Counter[int | bytes] = Counter()
    for pieces in sorted(holders, key=lambda pieces: (len(holders[pieces]), -_size(pieces))):
        rank = owners[pieces] = min(holders[pieces], key=lambda rank: (load[nodes[rank]], load[rank]))
        load.update({rank: _size(pieces), nodes[rank]: _size(pieces)})
    return owners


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
