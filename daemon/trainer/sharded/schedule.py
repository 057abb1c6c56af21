"""Decide which rank supplies each byte of the checkpoint, and which boxes it needs from other ranks for that.

A daemon encodes runs of bytes, so each tensor is cut into *slabs* of whole rows. A slab goes to a rank that holds some
of it. That rank takes the rest from the nearest replicas, so that nothing leaves a node which has all of the slab.
These are pure functions, which the leader calls once for each plan.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import groupby, pairwise
from math import prod
from typing import TYPE_CHECKING, Final, NamedTuple

from ...runtime.progress import note_progress
from ..errors import BadTensorError
from ..tensors.arrays import Spec
from ..tensors.boxes import Box, bands, check_tiling
from .assignment import Piece, check_replicas, choose_owners, merge_specs
from .parts import extent

if TYPE_CHECKING:
    from ..quantization.quantizer import Quantizer

ROUND_BYTES: Final = 32 * 1024 * 1024
"""The most bytes that a rank sends and receives in one round, unless a single task needs more."""

_SLAB_BYTES: Final = 256 * 1024, 16 * 1024 * 1024
_SLABS_PER_RANK: Final = 8
"""The target number of slabs per rank, which balances the ranks' loads. `_SLAB_BYTES` bounds a slab's size."""

_Holders = Mapping[Box, Sequence[int]]


class Cut(NamedTuple):
    """A box of a tensor."""

    name: str
    box: Box


class Task(NamedTuple):
    """Pieces that one rank supplies: a slab, or all outputs of a conversion."""

    pieces: tuple[Piece, ...]
    needs: dict[Cut, list[tuple[int, Box]]]
    """The slab, or the conversion's inputs, with the boxes that make up each and the ranks that they come from."""
    converts: bool = False


@dataclass
class Round:
    """One step of the exchange: the cuts that a rank sends and receives, and the tasks that it can then complete."""

    sends: dict[int, list[Cut]] = field(default_factory=dict)
    receives: dict[int, list[Cut]] = field(default_factory=dict)
    tasks: list[Task] = field(default_factory=list)


@dataclass
class Schedule:
    """The transfers and tasks of one rank in a publish."""

    rounds: list[Round] = field(default_factory=list)
    reads: list[Cut] = field(default_factory=list)
    """The cuts that the rank reads from its own boxes, to send them or to use them itself."""
    borders: dict[int, list[tuple[Cut, Box]]] = field(default_factory=dict)
    """By rank, this rank's cuts that share scales with a cut of that rank, and the shared blocks.

    Both ranks list a boundary at the same position. A boundary between two cuts of this rank is listed twice in a row.
    """
    specs: dict[str, Spec] = field(default_factory=dict)
    """The dtype and shape in transfer of each tensor that the rank sends or receives boxes of."""
    neighbours: frozenset[int] = frozenset()
    """The ranks of this rank's node. Empty if the leader runs 0.4.0 or earlier."""


@dataclass(frozen=True)
class RankInventory:
    """The tensors, boxes and conversions that one rank reports to the leader."""

    specs: Mapping[str, Spec]
    """The checkpoint's tensors that are in the rank's export."""
    inputs: Mapping[str, Spec]
    """The input tensors of the rank's conversions."""
    boxes: Mapping[str, Sequence[Box]]
    conversions: Mapping[tuple[str, ...], tuple[str, ...]]
    """The input names of each conversion, by its output names."""
    is_sharded: bool
    samples: Mapping[Cut, bytes] = field(default_factory=dict, compare=False)
    on_device: bool = False
    dropped: Sequence[str] = ()
    """See `Export.dropped`."""
    reference: bytes = b""
    """See `Quantizer.reference`."""


def share_specs(inventory: RankInventory, seen: dict[int, Mapping[str, Spec]]) -> RankInventory:
    """Make an inventory reuse an earlier one's `specs` if they are equal. With FSDP, every rank lists all tensors."""
    earlier = seen.setdefault(hash(tuple(inventory.specs)), inventory.specs)
    return replace(inventory, specs=earlier) if earlier == inventory.specs else inventory


def checkpoint_specs(inventories: Sequence[RankInventory]) -> dict[str, Spec]:
    """Return all ranks' tensors. Raises BadTensorError if two ranks mean different tensors by one name."""
    for rank, each in enumerate(inventories):
        if each.reference != inventories[0].reference:
            raise BadTensorError(
                f"ranks 0 and {rank} do not quantize like the same checkpoint",
                remedy="give all ranks one release, the same arguments, and equal copies of quantize_like's checkpoint",
            )
    specs = merge_specs(each.specs for each in inventories)
    check_replicas(each.samples for each in inventories)
    return specs


def without_replaced_copies(inventories: Sequence[RankInventory]) -> list[RankInventory]:
    """Drop the conversions that copy a tensor from the served checkpoint, if any rank has the trained tensor."""
    copies = {outputs for each in inventories for outputs, inputs in each.conversions.items() if not inputs}
    replaced = {
        outputs
        for outputs in copies
        if any(outputs[0] in each.specs and each.conversions.get(outputs) != () for each in inventories)
    }

    def without(inventory: RankInventory) -> RankInventory:
        kept = {key: inputs for key, inputs in inventory.conversions.items() if inputs or key not in replaced}
        return inventory if len(kept) == len(inventory.conversions) else replace(inventory, conversions=kept)

    return list(map(without, inventories))


def schedules(
    inventories: Sequence[RankInventory],
    specs: Mapping[str, Spec],
    nodes: Sequence[bytes],
    quantization: Quantizer | None,
    gatherer: int | None = None,
) -> list[Schedule]:
    """Return every rank's schedule. `nodes` has each rank's node. Raises BadTensorError for gaps and overlaps.

    A `gatherer` gets one task for each whole tensor, in the order of `specs`. It must know all conversions. Equal
    arguments give an equal result, so that each node encodes the same bytes again after a restart.
    """
    planner = _Planner(inventories, specs, nodes, quantization, gatherer)
    scales = {weight.scales for weight in planner.quantized.values()}
    tasks = planner.tasks([name for name in specs if name not in scales])
    cuts = planner.quantized_cuts(tasks)
    planner.place_scales(cuts)
    tasks += planner.tasks([name for name in specs if name in scales])
    position = {name: number for number, name in enumerate(specs)}
    tasks.sort(key=lambda each: (position[each[1].pieces[0].name], each[1].pieces[0].offset))
    result = _in_rounds(_by_run(tasks), planner.specs, nodes)
    for name, own in cuts.items():
        _add_borders(result, own, planner.quantized[name].stored_block)
    return result


class _Planner:
    def __init__(
        self,
        inventories: Sequence[RankInventory],
        specs: Mapping[str, Spec],
        nodes: Sequence[bytes],
        quantization: Quantizer | None,
        gatherer: int | None,
    ) -> None:
        self._nodes = nodes
        self._gatherer = gatherer
        self.specs = {**specs, **merge_specs(each.inputs for each in inventories)}
        self._holders: defaultdict[str, dict[Box, list[int]]] = defaultdict(dict)
        converters: defaultdict[tuple[tuple[str, ...], tuple[str, ...]], list[int]] = defaultdict(list)
        for rank, inventory in enumerate(inventories):
            for name, boxes in inventory.boxes.items():
                for box in boxes:
                    self._holders[name].setdefault(box, []).append(rank)
            for conversion in inventory.conversions.items():
                converters[conversion].append(rank)
        self._conversions = {outputs[0]: (outputs, inputs, ranks) for (outputs, inputs), ranks in converters.items()}
        self._converted = {name for outputs, _ in converters for name in outputs}
        weights = quantization.weights.values() if quantization else ()
        in_parts = {
            each.values: each for each in weights if each.values in specs and each.values not in self._converted
        }
        self.quantized = {name: each for name, each in in_parts.items() if each.scales}
        """The weights with block scales that ranks quantize in parts, by the name of their values."""
        for name, weight in in_parts.items():
            shape = specs[name].shape
            if weight.stacked:  # ranks treat a stack of experts as one matrix
                shape = prod(shape[:2]), prod(shape[2:])
                self.specs[name] = replace(specs[name], shape=shape)
            grid = Box.whole(shape).blocks(weight.stored_block).shape
            if weight.scales and grid != specs[weight.scales].shape:
                self.specs[weight.scales] = replace(specs[weight.scales], shape=grid)
        even = sum(spec.size_bytes for spec in specs.values()) // (_SLABS_PER_RANK * len(nodes))
        self._slab_bytes = min(max(even, _SLAB_BYTES[0]), _SLAB_BYTES[1])
        self._reads: Counter[int] = Counter()

    def tasks(self, names: Sequence[str]) -> list[tuple[int, Task]]:
        """Return the tasks that supply these tensors, each with its rank."""
        wanted = [each for name in names for each in self._wanted(name)]
        if self._gatherer is not None:
            owners = {pieces: self._gatherer for pieces, _, _ in wanted}
        else:
            offered: list[list[tuple[Piece, ...]]] = [[] for _ in self._nodes]
            for pieces, _, ranks in wanted:
                for rank in ranks:
                    offered[rank].append(pieces)
            specs = {piece.name: self.specs[piece.name] for pieces, _, _ in wanted for piece in pieces}
            owners = choose_owners(offered, self._nodes, specs)
        tasks = []
        for pieces, needs, _ in wanted:
            note_progress()
            owner = owners[pieces]
            sources = {cut: list(self._sources(cut, boxes, owner)) for cut, boxes in needs.items()}
            tasks.append((owner, Task(pieces, sources, pieces[0].name in self._converted)))
        return tasks

    def quantized_cuts(self, tasks: Iterable[tuple[int, Task]]) -> dict[str, list[tuple[int, Cut]]]:
        """Return by name the cuts that ranks quantize, each with its rank."""
        cuts: defaultdict[str, list[tuple[int, Cut]]] = defaultdict(list)
        for _, task in tasks:
            for (name, _), sources in task.needs.items():
                if name in self.quantized:
                    cuts[name] += [(rank, Cut(name, box)) for rank, box in sources]
        return cuts

    def place_scales(self, cuts: Mapping[str, Sequence[tuple[int, Cut]]]) -> None:
        """Assign each block's scale to the rank that quantizes the block's first element."""
        for name, own in cuts.items():
            weight = self.quantized[name]
            assert weight.scales is not None
            corners = ((cut.box.corners(weight.stored_block), rank) for rank, cut in own)
            self._holders[weight.scales] = {box: [rank] for box, rank in corners if box.elements}

    def _wanted(self, name: str) -> Iterator[tuple[tuple[Piece, ...], dict[Cut, list[Box]], Sequence[int]]]:
        """Yield the pieces of each task for a tensor, the boxes that they are made of, and the ranks that qualify."""
        note_progress()
        if name in self._conversions:
            outputs, inputs, converters = self._conversions[name]
            pieces = tuple(Piece(each, 0, self.specs[each].size_bytes) for each in outputs)
            yield pieces, dict(map(self._whole, inputs)), converters
        elif name not in self._converted:
            spec, (whole, boxes) = self.specs[name], self._whole(name)
            if self._gatherer is not None:
                yield (Piece(name, 0, spec.size_bytes),), {whole: boxes}, ()
            elif spec.size_bytes:
                row_bytes = spec.size_bytes // whole.box.stop[0]
                for first, end, covering, ranks in self._slabs(whole, boxes, row_bytes):
                    piece = Piece(name, first * row_bytes, (end - first) * row_bytes)
                    yield (piece,), {Cut(name, whole.box.rows(first, end)): covering}, ranks

    def _whole(self, name: str) -> tuple[Cut, list[Box]]:
        shape = extent(self.specs[name])
        check_tiling(name, shape, self._holders[name])
        return Cut(name, Box.whole(shape)), sorted(self._holders[name])

    def _slabs(
        self, whole: Cut, boxes: Sequence[Box], row_bytes: int
    ) -> Iterator[tuple[int, int, list[Box], tuple[int, ...]]]:
        holders, weight = self._holders[whole.name], self.quantized.get(whole.name)
        step = weight.stored_block[0] if weight else 1
        for ranks, run in groupby(bands(boxes, whole.box.stop[0]), lambda band: self._best(band[2], holders)):
            own = list(run)
            first, end, covering = own[0][0], own[-1][1], sorted({box for _, _, each in own for box in each})
            stays = len(ranks) == 1 and all(len(each) == 1 for _, _, each in own)
            count = 1 if stays else -(-(end - first) * row_bytes // self._slab_bytes)
            rows = -(-(end - first) // (count * step)) * step
            for low, high in pairwise([first, *range(first // step * step + rows, end if count > 1 else 0, rows), end]):
                yield low, high, covering, ranks

    def _best(self, boxes: Sequence[Box], holders: _Holders) -> tuple[int, ...]:
        """Return the candidate owners of a band of rows: its holders on the nodes that hold the largest share."""
        if len(boxes) == 1:
            return tuple(holders[boxes[0]])
        held: Counter[bytes] = Counter()
        for box in boxes:
            held.update(dict.fromkeys((self._nodes[rank] for rank in holders[box]), prod(box.shape[1:])))
        most = max(held.values())
        return tuple(sorted({rank for box in boxes for rank in holders[box] if held[self._nodes[rank]] == most}))

    def _sources(self, cut: Cut, boxes: Sequence[Box], owner: int) -> Iterator[tuple[int, Box]]:
        """Yield each part of a cut with the nearest rank that holds it."""
        nodes, reads = self._nodes, self._reads
        for box in boxes:
            if part := box.overlap(cut.box):
                ranks = self._holders[cut.name][box]
                rank = owner if owner in ranks else min(ranks, key=lambda at: (nodes[at] != nodes[owner], reads[at]))
                reads[rank] += part.elements
                yield rank, part


def _by_run(tasks: Sequence[tuple[int, Task]]) -> list[tuple[int, Task]]:
    """Order tasks so that each rank sends the first contiguous run of every tensor, then the second, and so on.

    A batch holds only one run of a tensor, so another order would leave batches partly empty.
    """
    ends: dict[tuple[int, str], tuple[int, int]] = {}
    runs = []
    for rank, task in tasks:
        name, offset, size = task.pieces[0]
        run, end = ends.get((rank, name), (0, offset))
        ends[rank, name] = run + (offset != end), offset + size
        runs.append(ends[rank, name][0])
    return [tasks[at] for at in sorted(range(len(tasks)), key=runs.__getitem__)]


def _in_rounds(tasks: Iterable[tuple[int, Task]], specs: Mapping[str, Spec], nodes: Sequence[bytes]) -> list[Schedule]:
    """Group the tasks into rounds. All ranks have the same order, so none can wait for another in a cycle."""
    ranks = {node: frozenset(rank for rank, own in enumerate(nodes) if own == node) for node in set(nodes)}
    result = [Schedule(neighbours=ranks[node]) for node in nodes]
    current: dict[int, Round] = {}
    moved: Counter[int] = Counter()

    def round_of(rank: int) -> Round:
        if rank not in current:
            result[rank].rounds.append(current.setdefault(rank, Round()))
        return current[rank]

    for owner, task in tasks:
        note_progress()
        cuts = [(rank, Cut(name, box)) for (name, _), sources in task.needs.items() for rank, box in sources]
        sizes: Counter[int] = Counter()
        for rank, (name, box) in cuts:
            if rank != owner:
                sizes.update(dict.fromkeys((rank, owner), box.elements * specs[name].width_bytes))
        if any(moved[rank] and moved[rank] + size > ROUND_BYTES for rank, size in sizes.items()):
            current.clear()
            moved.clear()
        moved.update(sizes)
        round_of(owner).tasks.append(task)
        result[owner].specs |= {name: specs[name] for name, _ in task.needs}
        for rank, cut in cuts:
            result[rank].reads.append(cut)
            result[rank].specs[cut.name] = specs[cut.name]
            if rank != owner:
                round_of(rank).sends.setdefault(owner, []).append(cut)
                round_of(owner).receives.setdefault(rank, []).append(cut)
    return result


def _add_borders(result: Sequence[Schedule], cuts: Iterable[tuple[int, Cut]], block: tuple[int, int]) -> None:
    """Record in the ranks' schedules the quantized blocks that two cuts of one tensor both touch."""
    earlier: list[tuple[Box, int, Cut]] = []
    for blocks, rank, cut in sorted((cut.box.blocks(block), rank, cut) for rank, cut in cuts):
        earlier = [each for each in earlier if each[0].stop[0] > blocks.start[0]]
        for other_blocks, other_rank, other_cut in earlier:
            if shared := blocks.overlap(other_blocks):
                result[rank].borders.setdefault(other_rank, []).append((cut, shared))
                result[other_rank].borders.setdefault(rank, []).append((other_cut, shared))
        earlier.append((blocks, rank, cut))
