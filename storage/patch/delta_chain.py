"""Compare a slot with a later version that has no files, which `Replay` makes one window at a time."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice, pairwise
from typing import Final

from ...protocol.wire.layout import Layout
from ..checkpoint.mapped_files import MappedFiles, RegionTable
from ..errors import LoadInFullError
from .delta_file import Tensor
from .replay import Chunk, Hop, Replay
from .tensor_delta import Work, compare_tile, tiles_of

MAX_WINDOW_BYTES: Final = 1 << 30
"""A window grows to hold whole records, up to this size."""

_WINDOW_TILES: Final = 16


@dataclass(frozen=True, slots=True)
class Leg:
    """One patch: the layout that it leads to, and a reader for each of its chunks."""

    layout: Layout
    chunks: Iterable[Chunk]


def compose_legs(tensors: Sequence[Tensor], old: MappedFiles, legs: Sequence[Leg], threads: int = 1) -> Iterator[Work]:
    """Do `compare` for `old` and the version that `legs` lead to.

    Raises BaseMismatchError, LoadInFullError, CodecError, and what reading a chunk raises.
    """
    pairs = pairwise([Leg(old.layout, ()), *legs])
    hops = [Hop(before.layout, leg.layout, list(leg.chunks), checked=True) for before, leg in pairs]
    replay, tiles = Replay(old.layout, hops, threads), tiles_of(tensors)
    table = replay.end.derived(RegionTable)
    while window := list(islice(tiles, _WINDOW_TILES)):
        extents = [(*table.place(tensor.new, first, size), size) for _, tensor, first, size in chain(*window)]
        fits = sum(size for *_, size in replay.needs(extents)) <= MAX_WINDOW_BYTES
        made = [data for data in replay.make(extents, old.view) if data is not None] if fits else []
        if len(made) < len(extents):
            raise LoadInFullError("the patches overlap too much to be combined: load in full")
        for tile in window:
            yield partial(compare_tile, tile, old, made[: len(tile)])
            del made[: len(tile)]
