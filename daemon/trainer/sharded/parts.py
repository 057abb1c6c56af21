"""Find the boxes of the checkpoint's tensors that this rank holds, in shards, DTensors and plain tensors.

An output that is a view of one live tensor has boxes of its own. The outputs of any other group come from a
*conversion*, which one rank makes from the boxes of the group's inputs.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache, partial
from itertools import product
from math import prod
from operator import mul, sub
from typing import TYPE_CHECKING, Any, Final

from ....protocol.dtypes import FLOAT_BYTES
from ..errors import BadTensorError
from ..memo import Memo
from ..quantization.weights import Weight
from ..tensors.arrays import Cast, Spec, planned_spec
from ..tensors.boxes import Box, boxes_of_run, flat_index
from ..tensors.description import Export, Group, View, on_mesh_device
from ..tensors.shard import Shards

if TYPE_CHECKING:
    from ..quantization.quantizer import Quantizer

INPUT: Final = " (before conversion)"
"""The suffix that distinguishes the name of a conversion's input from that of an output."""

_CACHED: Final = 16384
"""The size of the geometry caches. A model's layers have the same views, so each result is computed once."""

_Runs = list[tuple[int, int]]
OwnViews = dict[str, Memo[list[str] | None]]
"""By live tensor, the outputs of which this rank holds a part. It refers to no tensor."""


class Parts:
    """The boxes of an export's tensors that one rank holds, as views. Raises BadTensorError.

    Only a DTensor with a `Partial` placement needs communication: the training group sums it up. `earlier` is the
    `own_views` of the last publish, which saves looking at the experts of all other ranks again.
    """

    def __init__(self, export: Export, earlier: OwnViews | None = None) -> None:
        self.own_views: OwnViews = {}
        self._earlier = earlier or {}
        self.boxes: dict[str, dict[Box, Any]] = {}
        """The values of each box, by tensor name.

        A scalar counts as a vector. Outputs with no box on this rank are omitted.
        """
        self.specs: dict[str, Spec] = {}
        """The whole tensor for each name in `boxes`, after the cast and before quantization."""
        self.conversions: dict[str, Group] = {}
        """The groups that this rank can convert, by the name of their first output."""
        self.sources: dict[str, Group] = {}
        """The same groups before quantization."""
        self.plain: set[str] = set()
        """The outputs that come from no DTensor. Their replicas may differ, so the leader compares samples."""
        self.is_sharded = False
        self.weights: dict[str, str] = {}
        """Maps the name under which `boxes` holds each quantized weight's values to the weight's unquantized name."""
        self._quantizer: Quantizer | None = export.quantization
        source = self._quantizer.source if self._quantizer else export
        carried = export.groups[len(source.groups) :]
        for group, final in zip([*source.groups, *carried], export.groups, strict=True):
            self.is_sharded |= any(hasattr(each, "full_tensor") for each in group.inputs.values())
            if not any(_is_dtensor(each) and _coordinate(each) is None for each in group.inputs.values()):
                self._add(group, final, export.specs if group is final else source.specs)

    def _add(self, group: Group, final: Group, specs: Mapping[str, Spec]) -> None:
        held = {name: _held(name, tensor) for name, tensor in group.inputs.items()}
        if group.views is not None:
            ((name, tensor),) = group.inputs.items()
            shape, boxes = tuple(tensor.shape), [box for box, _ in held[name]]
            cut = {each.dim for each in getattr(tensor, "placements", ()) if hasattr(each, "dim")}
            memo = self.own_views[name] = self._earlier.get(name) or Memo()
            own = memo.get((group.views, shape, cut, boxes), partial(_own_views, group.views, shape, cut, held[name]))
            if own is not None:
                for output in own:
                    found = (each for part in held[name] for each in _in_view(group.views[output], shape, *part))
                    stored = self._add_output(output, dict(map(_as_rows, found)), specs[output])
                    self.plain.update(() if _is_dtensor(tensor) else (stored,))
                return
        outputs = [specs[name] for name in group.outputs]
        # A conversion that only moves elements gives the same result after the cast, which halves FP32 inputs.
        moves = sum(prod(each.shape) for each in outputs) == sum(prod(each.shape) for each in group.inputs.values())
        dtypes = {each.dtype for each in outputs}
        cast = Cast(dtypes.pop() if moves and len(dtypes) == 1 and dtypes <= FLOAT_BYTES.keys() else None)
        for name, tensor in group.inputs.items():
            self.boxes[name + INPUT] = dict(map(_as_rows, held[name]))
            self.specs[name + INPUT] = planned_spec(name, tensor, cast)
        if outputs:
            self.conversions[final.outputs[0]], self.sources[final.outputs[0]] = final, group

    def _add_output(self, name: str, boxes: dict[Box, Any], spec: Spec) -> str:
        """Add the boxes of an output, and return the name under which the checkpoint stores its values."""
        if self._quantizer is None or (weight := self._quantizer.weights.get(name)) is None:
            self.boxes[name], self.specs[name] = boxes, spec
            return name
        self.boxes[weight.values] = dict(each for part in boxes.items() for each in _packed(name, weight, spec, *part))
        self.specs[weight.values], self.weights[weight.values] = spec, name
        stored = weight.specs(spec.shape)
        for key, tensor in self._quantizer.small_tensors(name, is_fitted=False).items():
            self.boxes[key] = dict([_as_rows((Box.whole(tensor.shape), tensor))])
            self.specs[key] = stored[key]
        return weight.values


def _packed(name: str, weight: Weight, spec: Spec, box: Box, local: Any) -> Iterator[tuple[Box, Any]]:
    """Convert a box of an unquantized weight into boxes of its stored, packed values.

    The unquantized values get a third dimension, for the neighbours that share a stored element.
    """
    local, packing = sys.modules["torch"].as_tensor(local), weight.format.packing
    matrices = [(box.start, local)]
    if weight.stacked:
        (first, row, column), rows = box.start, spec.shape[1]
        if weight.transposed:
            row, column, rows, local = column, row, spec.shape[2], local.mT
        matrices = [((expert * rows + row, column), each) for expert, each in enumerate(local, first)]
    for (row, column), matrix in matrices:
        if column % packing or matrix.shape[1] % packing:
            raise BadTensorError(
                f"tensor {name!r} has a shard at {box}, which splits {packing} packed values",
                remedy=f"split its input dimension only at multiples of {packing}",
            )
        grouped = matrix.unflatten(1, (-1, packing))
        yield Box.at((row, column // packing), grouped.shape[:2]), grouped


def cut_from(boxes: Mapping[Box, Any], box: Box) -> Any:
    """Return a view of the values in a box that lies within one of `boxes`."""
    if box in boxes:
        return boxes[box]
    return next(local[box.within(outer)] for outer, local in boxes.items() if box.overlap(outer))


def extent(spec: Spec) -> tuple[int, ...]:
    """Return the shape in which a tensor's boxes are given: F4 counts bytes, and a scalar is (1,)."""
    return (*spec.shape[:-1], spec.shape[-1] // 2) if spec.dtype == "F4" else spec.shape or (1,)


def _as_rows(part: tuple[Box, Any]) -> tuple[Box, Any]:
    box, local = part
    local = local.detach() if getattr(local, "requires_grad", False) else local
    return (box, local) if box.start else (Box.whole((1,)), local.reshape(1))


# -- the boxes of a live tensor ----------------------------------------------------------------------------------


def _held(name: str, tensor: Any) -> list[tuple[Box, Any]]:
    """Return the boxes of a live tensor that are on this rank and not empty, with their values."""
    if isinstance(tensor, Shards):
        return list(tensor.parts.items())
    if not _is_dtensor(tensor):
        return [(Box.whole(tensor.shape), tensor)] if prod(tensor.shape) else []
    tensor = _summed(tensor)
    local = tensor.to_local()
    local = local.wait() if hasattr(local, "wait") else local
    runs: list[_Runs] = [[(0, size)] for size in tensor.shape]
    for placement, index, ranks in zip(tensor.placements, _coordinate(tensor), tensor.device_mesh.shape, strict=True):
        if not placement.is_replicate():
            # FSDP2 on top of tensor parallelism is a strided shard: it takes its chunk from each of the later ones.
            strides = getattr(placement, "split_factor", 1)
            pieces = (_chunk(runs[placement.dim], stride, strides) for stride in range(strides))
            runs[placement.dim] = [run for piece in pieces for run in _chunk(piece, index, ranks)]
    shape = [sum(end - first for first, end in each) for each in runs]
    if prod(shape) != local.numel() or (local.numel() and shape != list(local.shape)):
        raise BadTensorError(
            f"tensor {name!r} has a local shard of shape {list(local.shape)}, but its placements mean {shape}",
            remedy="use the shard sizes of torch.chunk, or describe it with patchswarm.Shard",
        )
    held = []
    for corner in product(*map(_with_local_slices, runs)) if local.numel() else ():
        box = Box(tuple(first for first, _, _ in corner), tuple(end for _, end, _ in corner))
        held.append((box, local if box.elements == local.numel() else local[tuple(each for _, _, each in corner)]))
    return held


def _summed(tensor: Any) -> Any:
    """Return a DTensor whose placements are only shards and replicas."""
    replicate = sys.modules["torch.distributed.tensor"].Replicate()
    wanted = tuple(each if hasattr(each, "dim") else replicate for each in tensor.placements)
    return tensor if wanted == tuple(tensor.placements) else on_mesh_device(tensor).redistribute(placements=wanted)


def _chunk(runs: _Runs, index: int, count: int) -> _Runs:
    """Split ranges of indexes into `count` chunks as torch.chunk does, and return the ranges of chunk `index`."""
    each = -(-sum(end - first for first, end in runs) // count)
    chunk, skip = [], index * each
    for first, end in runs:
        low, high = max(first + skip, first), min(first + skip + each, end)
        chunk += [(low, high)] * (low < high)
        skip -= end - first
    return chunk


def _with_local_slices(runs: _Runs) -> Iterator[tuple[int, int, slice]]:
    done = 0
    for first, end in runs:
        yield first, end, slice(done, done := done + end - first)


def _is_dtensor(tensor: Any) -> bool:
    return hasattr(tensor, "device_mesh")


def _coordinate(tensor: Any) -> Any:
    return tensor.device_mesh.get_coordinate()


# -- from a live tensor's boxes to those of its views ------------------------------------------------------------


def _own_views(
    views: Mapping[str, View], shape: tuple[int, ...], cut: set[int], held: Iterable[tuple[Box, Any]]
) -> list[str] | None:
    """Return the names of the views that overlap this rank's boxes of a tensor, which is split along the axes `cut`.

    Returns None unless each rank's part of each view consists of boxes. All ranks agree on that.
    """
    if cut and not all(_as_slice(view, shape) or (cut == {0} and view.contiguous) for view in views.values()):
        return None
    return [name for name, view in views.items() if any(any(_in_view(view, shape, *part)) for part in held)]


def _in_view(view: View, shape: tuple[int, ...], box: Box, local: Any) -> Iterator[tuple[Box, Any]]:
    """Yield the boxes of a view that lie in one box of its tensor."""
    if view.shape == shape and view.contiguous:
        yield box, local
    elif not prod(view.shape):
        return
    elif (sliced := _as_slice(view, shape)) is not None:
        if common := _in_slice(*sliced, box):
            (part, corner), strides = common, local.stride()
            steps = [1 if axis is None else strides[axis] for axis in sliced[1]]
            yield part, local.as_strided(part.shape, steps, local.storage_offset() + sum(map(mul, corner, strides)))
    elif box.shape == shape:
        yield Box.whole(view.shape), view.of(local)
    else:  # both are runs of elements
        first = flat_index(box.start, shape)
        low, high = max(first, view.offset), min(first + box.elements, view.offset + prod(view.shape))
        for part in boxes_of_run(view.shape or (1,), low - view.offset, high - view.offset):
            yield part, local.reshape(-1)[low - first :][: part.elements].reshape(part.shape)
            low += part.elements


@lru_cache(_CACHED)
def _in_slice(covered: Box, axes: tuple[int | None, ...], box: Box) -> tuple[Box, tuple[int, ...]] | None:
    """Return the part of a slice that lies in a box of its tensor, and where in that box it begins."""
    if (common := covered.overlap(box)) is None:
        return None
    start = [0 if axis is None else common.start[axis] - covered.start[axis] for axis in axes]
    sizes = [1 if axis is None else common.shape[axis] for axis in axes]
    return Box.at(start, sizes), tuple(map(sub, common.start, box.start))


@lru_cache(_CACHED)
def _as_slice(view: View, shape: tuple[int, ...]) -> tuple[Box, tuple[int | None, ...]] | None:
    """Return the box that a view covers and the tensor's axis for each view axis, or None if it is no plain slice."""
    if not prod(shape):
        return None
    dense = View.whole(shape).stride
    start, sizes = [view.offset // stride % size for stride, size in zip(dense, shape, strict=True)], [1] * len(shape)
    axis_of = {stride: axis for axis, stride in enumerate(dense) if shape[axis] > 1}
    axes = [
        axis_of.pop(stride, None) if size > 1 else None for size, stride in zip(view.shape, view.stride, strict=True)
    ]
    for axis, size in zip(axes, view.shape, strict=True):
        if size > 1 and (axis is None or start[axis] + size > shape[axis]):
            return None
        if axis is not None:
            sizes[axis] = size
    return Box.at(start, sizes), tuple(axes)
