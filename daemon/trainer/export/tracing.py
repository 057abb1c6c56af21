"""Find out where a checkpoint conversion puts this rank's weights, without running it on them.

A framework's conversion gathers a parameter from several ranks, and then cuts, reorders and joins it. Here it runs on
stand-ins that hold no data. Each stand-in records which boxes of it come from this rank's parameters, and `all_gather`
only places them. Any operation that does more than move elements marks its parameters as *computed*.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import prod
from typing import Any, Final

import torch
from torch.utils._pytree import tree_leaves, tree_map

from ..tensors.description import View

Convert = Callable[[Mapping[Any, Any]], Iterable[tuple[str, Any]]]
"""A function that converts some of a rank's parameters into the whole checkpoint tensors that they belong to."""

_MOST_BOXES: Final = 4096
"""The most boxes that are traced for one parameter. Beyond that, running the conversion is cheaper."""
_RESHAPES: Final = frozenset(
    {"view", "_unsafe_view", "reshape", "squeeze", "unsqueeze", "flatten", "clone", "detach", "alias", "_to_copy"}
)


@dataclass(frozen=True, slots=True)
class Box:
    """A part of a tensor that begins at `offsets` and holds `view` of the parameter `source`."""

    source: Hashable
    view: View
    offsets: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Output:
    """A tensor of the checkpoint, and the boxes of it that this rank holds."""

    shape: tuple[int, ...]
    boxes: Sequence[Box]
    sources: frozenset[Hashable]


@dataclass
class Trace:
    """The result of `trace`. The boxes of an output are valid only if none of its sources is `computed`."""

    outputs: dict[str, Output] = field(default_factory=dict)
    computed: set[Hashable] = field(default_factory=set)


def trace(convert: Convert, parameters: Mapping[Any, Any]) -> Trace:
    """Run a conversion on stand-ins for the parameters. Its errors propagate, as when it tries to read a value."""
    result = Trace()
    stand_ins = {key: _stand_in(key, tensor, result.computed) for key, tensor in parameters.items()}
    previous: frozenset[Hashable] = frozenset()
    after_foreign = False
    with torch.no_grad():
        for name, tensor in convert(stand_ins):
            # A real tensor, such as a constant of the base checkpoint, comes with the parameter before or after it.
            foreign = not isinstance(tensor, _StandIn)
            sources = previous if foreign else tensor.sources
            if foreign or after_foreign:
                result.computed |= sources
            result.outputs[name] = Output(tuple(tensor.shape), [] if foreign else tensor.boxes, sources)
            previous, after_foreign = sources, foreign
    reached = {source for output in result.outputs.values() for source in output.sources}
    result.computed |= parameters.keys() - reached
    joint = {output.sources for output in result.outputs.values() if len(output.sources) > 1}
    while spreading := [each for each in joint if each & result.computed and not each <= result.computed]:
        result.computed.update(*spreading)
    return result


def _stand_in(key: Hashable, tensor: Any, computed: set[Hashable]) -> _StandIn:
    box = Box(key, View.whole(tensor.shape), (0,) * tensor.ndim)
    stand_in = _StandIn(tensor.shape, tensor.dtype, [box], frozenset([key]), computed)
    vars(stand_in).update(vars(tensor) | vars(stand_in))  # Megatron keeps `partition_dim` and the like there
    if type(tensor) not in (torch.Tensor, torch.nn.Parameter):  # a DTensor or quantized storage
        computed.add(key)
    return stand_in


class _StandIn(torch.Tensor):
    """A row-major tensor without data. It claims to be on the CPU, so that GPU kernels refuse it."""

    boxes: Sequence[Box]
    sources: frozenset[Hashable]
    computed: set[Hashable]

    @staticmethod
    def __new__(
        cls: Any,
        shape: Sequence[int],
        dtype: torch.dtype,
        boxes: Sequence[Box],
        sources: frozenset[Hashable],
        computed: set[Hashable],
    ) -> Any:
        cpu = torch.device("cpu")
        self: Any = torch.Tensor._make_wrapper_subclass(cls, tuple(shape), dtype=dtype, device=cpu)  # noqa: SLF001
        self.boxes, self.sources, self.computed = boxes, sources, computed
        return self

    def __init__(self, *_: object) -> None:
        pass

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(function, "__name__", "")
        if name in ("data_ptr", "untyped_storage"):
            raise NotImplementedError("the conversion reads a parameter's memory")
        if name == "__set__":  # `tensor.data = other` replaces the values without an ATen operation
            args[0].computed.update(*(each.sources for each in args if isinstance(each, _StandIn)))
        if name == "all_gather":
            return _all_gather(*args, **kwargs or {})
        with torch._C.DisableTorchFunctionSubclass():  # noqa: SLF001
            return function(*args, **kwargs or {})

    @classmethod
    def __torch_dispatch__(cls, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # type: ignore[override]
        if operation.namespace != "aten":
            raise NotImplementedError(f"the conversion calls {operation}")
        kwargs = {key: value for key, value in (kwargs or {}).items() if key not in ("device", "pin_memory")}
        inputs = [each for each in tree_leaves((args, kwargs)) if isinstance(each, _StandIn)]
        sources, computed = frozenset().union(*(each.sources for each in inputs)), inputs[0].computed
        result = operation(*tree_map(_on_meta, args), **tree_map(_on_meta, kwargs))
        outputs = [each for each in tree_leaves(result) if isinstance(each, torch.Tensor)]
        same_dtype = len({each.dtype for each in (*inputs, *outputs)}) == 1
        moved = _moved(operation.overloadpacket.__name__, args, outputs) if same_dtype and outputs else None
        if moved is None or any(len(boxes) > _MOST_BOXES for boxes in moved):
            computed |= sources  # which also covers every alias of a tensor that is changed in place
            moved = [[] for _ in outputs]
        remaining = iter(moved)

        def wrap(each: Any) -> Any:
            is_tensor = isinstance(each, torch.Tensor)
            return _StandIn(each.shape, each.dtype, next(remaining), sources, computed) if is_tensor else each

        return tree_map(wrap, result)


def _on_meta(value: Any) -> Any:
    return torch.empty(value.shape, dtype=value.dtype, device="meta") if isinstance(value, torch.Tensor) else value


def _all_gather(tensor_list: Sequence[Any], tensor: Any, group: Any = None, async_op: bool = False) -> None:
    if async_op or not all(isinstance(each, _StandIn) for each in (*tensor_list, tensor)):
        raise NotImplementedError("the conversion gathers in the background, or into buffers of its own")
    for rank, each in enumerate(tensor_list):
        each.boxes = tensor.boxes if rank == torch.distributed.get_rank(group) else []
        each.sources |= tensor.sources


def _moved(name: str, args: Sequence[Any], outputs: Sequence[Any]) -> list[list[Box]] | None:
    """Return the boxes of each output of an ATen operation, or None unless it only moves elements."""
    first, shape = args[0], outputs[0].shape
    if name in ("cat", "stack") and all(isinstance(each, _StandIn) for each in first):
        joined: list[Box] = []
        axis, start = _argument(args, 1, 0) % len(shape), 0
        for part in first:
            own = _with(tuple(shape), axis, 1) if name == "stack" else part.shape
            if len(own) == len(shape):  # cat skips an empty vector
                joined += _cut(_reshaped(part.boxes, part.shape, own), axis, 0, own[axis], to=start)
                start += own[axis]
        return [joined]
    if not isinstance(first, _StandIn):
        return None
    if name == "empty_like":
        return [[]]
    if name in _RESHAPES:
        return [_reshaped(first.boxes, first.shape, shape)]
    if name in ("t", "transpose", "permute"):
        order = list(range(first.ndim))
        if name == "permute":
            order = [order[axis] for axis in args[1]]
        elif order:
            one, other = args[1:] or (0, -1)
            order[one], order[other] = order[other], order[one]
        return [[_permuted(box, order) for box in first.boxes]]
    if (selection := _selection(name, args, outputs)) is None:
        return None
    axis, selected = selection
    return [_selected(first, axis, indexes, output.shape) for indexes, output in zip(selected, outputs, strict=True)]


def _selection(name: str, args: Sequence[Any], outputs: Sequence[Any]) -> tuple[int, list[Sequence[int]]] | None:
    """For an operation that picks along one axis, return the axis and the indexes of each output."""
    shape = args[0].shape
    if name in ("split", "split_with_sizes"):
        axis = _argument(args, 2, 0) % len(shape)
        ends = itertools.accumulate((each.shape[axis] for each in outputs), initial=0)
        return axis, [range(start, end) for start, end in itertools.pairwise(ends)]
    if name in ("slice", "select", "unbind"):
        axis = _argument(args, 1, 0) % len(shape)
        every = range(shape[axis])
        if name == "slice":
            return axis, [every[_argument(args, 2, None) : _argument(args, 3, None) : _argument(args, 4, 1)]]
        return axis, [[every[args[2]]]] if name == "select" else [[each] for each in every]
    if name in ("index", "index_select"):
        axis, index = (len(args[1]) - 1, args[1][-1]) if name == "index" else (args[1] % len(shape), args[2])
        alone = name == "index_select" or all(each is None for each in args[1][:-1])
        if alone and type(index) is torch.Tensor and index.dtype in (torch.int32, torch.int64):
            return axis, [[each % shape[axis] for each in index.flatten().tolist()]]
    return None


def _argument(args: Sequence[Any], position: int, default: Any) -> Any:
    return args[position] if position < len(args) else default


def _selected(tensor: _StandIn, axis: int, indexes: Sequence[int], shape: Sequence[int]) -> list[Box]:
    boxes: list[Box] = []
    for to, start, count in _runs(indexes):
        boxes += _cut(tensor.boxes, axis, start, start + count, to=to)
    return _reshaped(boxes, (*tensor.shape[:axis], len(indexes), *tensor.shape[axis + 1 :]), shape)


def _runs(indexes: Sequence[int]) -> Iterator[tuple[int, int, int]]:
    """Yield the position, first index and length of each run of consecutive indexes."""
    if isinstance(indexes, range) and indexes.step == 1:
        yield 0, indexes.start, len(indexes)
        return
    for shift, run in itertools.groupby(range(len(indexes)), lambda position: indexes[position] - position):
        positions = list(run)
        yield positions[0], positions[0] + shift, len(positions)


def _cut(boxes: Iterable[Box], axis: int, start: int, end: int, *, to: int) -> Iterator[Box]:
    """Clip boxes to the range from `start` to `end` along an axis, and shift them so that `start` becomes `to`."""
    for box in boxes:
        view, own = box.view, box.offsets[axis]
        low, high = max(start, own), min(end, own + view.shape[axis])
        if low < high:
            part = View(view.offset + (low - own) * view.stride[axis], _with(view.shape, axis, high - low), view.stride)
            yield Box(box.source, part, _with(box.offsets, axis, low - start + to))


def _with(values: tuple[int, ...], axis: int, value: int) -> tuple[int, ...]:
    return (*values[:axis], value, *values[axis + 1 :])


def _permuted(box: Box, order: Sequence[int]) -> Box:
    shape, stride, offsets = (
        tuple(values[axis] for axis in order) for values in (box.view.shape, box.view.stride, box.offsets)
    )
    return Box(box.source, View(box.view.offset, shape, stride), offsets)


def _reshaped(boxes: Sequence[Box], old: Sequence[int], new: Sequence[int]) -> list[Box]:
    """Return the boxes after a reshape. A box that would no longer be rectangular is halved, up to `_MOST_BOXES`."""
    if tuple(old) == tuple(new):
        return list(boxes)
    done: list[Box] = []
    waiting = [box for box in reversed(boxes) if prod(box.view.shape)]
    while waiting and len(done) <= _MOST_BOXES:
        box = waiting.pop()
        if (whole := _in_shape(box, old, new)) is not None:
            done.append(whole)
            continue
        axis = next(axis for axis, size in enumerate(box.view.shape) if size > 1)
        start, size = box.offsets[axis], box.view.shape[axis]
        middle = start + size // 2
        waiting += [*_cut([box], axis, middle, start + size, to=middle), *_cut([box], axis, start, middle, to=start)]
    return done


def _in_shape(box: Box, old: Sequence[int], new: Sequence[int]) -> Box | None:
    view, before, after = box.view, View.whole(old).stride, View.whole(new).stride
    first = sum(offset * stride for offset, stride in zip(box.offsets, before, strict=True))
    last = first + sum((size - 1) * stride for size, stride in zip(view.shape, before, strict=True))
    low, high = ([at // stride % size for stride, size in zip(after, new, strict=True)] for at in (first, last))
    shape = tuple(end - start + 1 for start, end in zip(low, high, strict=True))
    if min(shape, default=1) < 1 or _merged(shape, after) != _merged(view.shape, before):
        return None
    runs, strides, used = _merged(view.shape, view.stride), [], 1
    for size in reversed(shape):  # each new axis must lie within one evenly spaced run of the parameter
        if runs and used == runs[-1][0]:
            runs, used = runs[:-1], 1
        if runs and runs[-1][0] % (used * size):
            return None
        strides.append(runs[-1][1] * used if runs else 1)
        used *= size
    return replace(box, view=View(view.offset, shape, tuple(reversed(strides))), offsets=tuple(low))


def _merged(shape: Sequence[int], strides: Sequence[int]) -> list[tuple[int, int]]:
    """Return the fewest pairs of size and stride that visit the same elements in the same order."""
    runs: list[tuple[int, int]] = []
    for size, stride in zip(shape, strides, strict=True):
        if size > 1 and runs and runs[-1][1] == size * stride:
            runs[-1] = runs[-1][0] * size, stride
        elif size > 1:
            runs.append((size, stride))
    return runs
