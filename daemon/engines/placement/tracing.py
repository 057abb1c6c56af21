"""Find where an engine's weight loaders put each checkpoint tensor.

`trace` runs the model's own `load_weights` on tensors without data and records each copy instead of performing it.
That covers fused projections, experts, padding and sharding without a table of names. A changed element can then be
written straight to its place, so an update costs time in proportion to the delta. (vLLM's
`load_checkpoint_weight_patches` expands each patch to a dense tensor, which costs a pass over the model.)
"""

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, is_dataclass
from functools import lru_cache
from math import prod
from operator import is_
from typing import Any, Final, NamedTuple, Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from ..checkpoint import formats_of
from ..slices import breathe, due

Indices = NDArray[np.int64]
Parameters = Mapping[torch.nn.Module, Mapping[str, torch.Tensor]]
_MAX_PASSES: Final = 64
_is_dataclass: Final = lru_cache(4096)(is_dataclass)
INTEGERS: Final = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class Axis(NamedTuple):
    """One dimension of a copy. Strides count elements."""

    source_stride: int
    size: int
    target_stride: int


class Field(NamedTuple):
    """The bits of an element that a kernel keeps: `bits` of them from `shift` up, after a cast to `dtype`."""

    dtype: torch.dtype
    shift: int
    bits: int
    """4, 8, 16 or 32."""
    fnuz: bool = False
    """Whether the values are adapted to the FP8 format of AMD's MI300. Such a field cannot be read back.

    In that format, the same bits mean half as much and those of -0 mean NaN. So weights lose the sign of their zeros,
    and scales are doubled.
    """
    table: bytes = b""
    """A 256-entry lookup table from each byte to the kernel's recoding, if any. Such a field cannot be read back."""
    floor: float = 0
    """If it is not 0, smaller values are raised to this one. FlashInfer's kernels give NaN for tiny scales."""
    exponent: int = 0
    """The values are multiplied by this power of two."""

    @property
    def recodes(self) -> bool:
        """Whether `cast` does more than change the dtype."""
        return bool(self.fnuz or self.table or self.floor or self.exponent)

    def cast(self, values: torch.Tensor) -> torch.Tensor:
        """Return the elements, in `dtype`, from which the field takes its bits. The values are on the host."""
        values = values.to(self.dtype)
        if self.table:
            recoded = np.frombuffer(self.table, np.uint8).take(values.view(torch.uint8).numpy())
            return torch.from_numpy(recoded).view(self.dtype)
        if self.exponent:
            return values * 2.0**self.exponent
        if not self.fnuz:
            return values.clamp(self.floor) if self.floor else values
        if self.dtype == torch.float8_e4m3fn:
            bits = as_integers(values).numpy()  # several times faster than torch, and verification casts every byte
            return torch.from_numpy(np.asarray(bits * (bits != 0x80))).view(self.dtype)
        if self.dtype.itemsize == 1:  # a bare exponent, in which 255 is NaN
            return (as_integers(values).clamp(max=253) + 1).view(self.dtype)
        return values * 2


@dataclass(frozen=True, slots=True)
class Placement:
    """A strided region of a checkpoint tensor and its place in a parameter."""

    tensor: str
    parameter: str
    source_offset: int
    target_offset: int
    """The offset from the parameter's first element."""
    axes: tuple[Axis, ...]
    """Sorted by descending source stride."""
    field: Field | None = None
    """With a field, target offsets and strides count units of its width. The low half of a byte comes first."""
    copies: tuple[Axis, ...] = ()
    """Dimensions along which each value is repeated. Their source stride is 0."""

    @property
    def size(self) -> int:
        """Number of elements in the target."""
        return prod(axis.size for axis in self.axes + self.copies)

    def locate(self, indices: NDArray[Any]) -> tuple[Indices, Indices]:
        """Map sorted flat checkpoint indices. Return the positions of those in the region, and their targets."""
        last = self.source_offset + sum((axis.size - 1) * axis.source_stride for axis in self.axes)
        begin = int(indices.searchsorted(indices.dtype.type(self.source_offset)))
        end = int(indices.searchsorted(indices.dtype.type(last), "right"))
        rest = indices[begin:end].astype(np.int64) - self.source_offset
        targets, inside = np.full_like(rest, self.target_offset), np.ones(rest.size, bool)
        for axis in self.axes:
            coordinate, rest = np.divmod(rest, axis.source_stride)
            inside &= coordinate < axis.size
            targets += coordinate * axis.target_stride
        chosen = np.flatnonzero(inside & (rest == 0))
        chosen, targets = chosen + begin, targets[chosen]
        for axis in self.copies:
            targets = np.add.outer(targets, np.arange(axis.size) * axis.target_stride).ravel()
            chosen = chosen.repeat(axis.size)
        return chosen, targets

    def elements(self, ordinals: Indices) -> tuple[Indices, Indices]:
        """Return the source and target indices of the region's elements, which are numbered from 0 to `size`."""
        sources, targets = np.full_like(ordinals, self.source_offset), np.full_like(ordinals, self.target_offset)
        for axis in reversed(self.axes + self.copies):
            ordinals, coordinate = np.divmod(ordinals, axis.size)
            sources += coordinate * axis.source_stride
            targets += coordinate * axis.target_stride
        return sources, targets


def as_integers(tensor: torch.Tensor) -> torch.Tensor:
    """View a tensor's elements as integers, so that NaN payloads and -0.0 survive copies and comparisons."""
    return tensor.view(INTEGERS[tensor.element_size()])


def encode(values: torch.Tensor, dtype: torch.dtype, field: Field | None) -> torch.Tensor:
    """Return one integer per value: its bits in `dtype`, or else its field. A nibble takes a byte."""
    if field is None:
        return as_integers(values.to(dtype))
    shifted = as_integers(field.cast(values)) >> field.shift
    return (shifted & 15 if field.bits == 4 else shifted).to(INTEGERS[max(1, field.bits // 8)])


def units(parameter: torch.Tensor, field: Field | None) -> torch.Tensor:
    """Return a flat integer view of a parameter's memory. For a field of 4 bits, each byte holds two units."""
    flat = parameter.data.as_strided((extent(parameter),), (1,))
    return as_integers(flat) if field is None else flat.view(INTEGERS[max(1, field.bits // 8)])


def read_units(parameter: torch.Tensor, field: Field | None, targets: torch.Tensor) -> torch.Tensor:
    """Read the elements of a parameter at flat offsets, or with `field`, its bit fields. They stay on its device."""
    flat, targets = units(parameter, field), targets.to(parameter.device)
    if field is None or field.bits != 4:
        return flat.index_select(0, targets)
    return flat.index_select(0, targets >> 1) >> ((targets & 1) << 2).to(torch.uint8) & 15


@dataclass
class Trace:
    """The copies and computations that a model's weight loaders perform for one checkpoint layout."""

    placements: list[Placement] = field(default_factory=list)
    opaque: set[str] = field(default_factory=set)
    """Checkpoint tensors that the loaders transform or reject."""
    derived: set[str] = field(default_factory=set)
    """Parameters that the loaders compute with, besides copying into them."""
    unfilled: set[str] = field(default_factory=set)
    """Parameters that the placements do not cover. Scalars are exempt: engines add optional scales."""
    sources: dict[str, set[str]] = field(default_factory=dict)
    """The checkpoint tensors that reach each parameter, copied or transformed."""
    stateful: set[str] = field(default_factory=set)
    """Parameters that the loaders read before they write them."""


def model_tensors(model: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return parameters and buffers by name. A tied parameter appears once."""
    return dict(itertools.chain(model.named_parameters(), model.named_buffers()))


def extent(tensor: torch.Tensor) -> int:
    """Return the number of storage elements from a tensor's first element to its last."""
    steps = zip(tensor.shape, tensor.stride(), strict=True)
    return 1 + sum((size - 1) * stride for size, stride in steps) if tensor.numel() else 0


def tensor_format(tensor: torch.Tensor) -> tuple[Any, ...]:
    """Return a tensor's dtype, shape and strides."""
    return tensor.dtype, tensor.shape, tensor.stride()


def pattern(name: str) -> str:
    """Return a tensor's name without its layer and expert numbers."""
    return re.sub(r"\.\d+\.", ".", name)


def trace(model: Any, checkpoint: Mapping[str, torch.Tensor], as_loaded: Parameters | None = None) -> Trace:
    """Trace `model.load_weights`. Reads only the checkpoint's shapes and dtypes, and leaves the model unchanged.

    `as_loaded` gives meta parameters for the modules whose own no longer have the form that the loaders expect.
    """
    inputs, patterns = {}, {}
    for name, (dtype, shape) in formats_of(checkpoint).items():
        inputs[name], patterns[name] = torch.empty(shape, dtype=dtype, device="meta"), pattern(name)
        breathe()
    # Tensors that differ only in their layer or expert number fail alike, so one pass excludes them all.
    excluded: set[str] = set()
    for _ in range(_MAX_PASSES):
        breathe()
        with _Sandbox(model, as_loaded or {}) as sandbox:
            recorder = _Recorder(model, {name: inputs[name] for name in inputs if patterns[name] not in excluded})
            sizes = {name: parameter.numel() for name, parameter in model.named_parameters()}
            try:
                with torch.no_grad(), recorder:
                    for _name in model.load_weights(recorder.feed(sandbox.pause)) or ():  # some are generators
                        pass
            except Exception:  # any failure means that this tensor is not loaded by plain copies
                if not recorder.suspects:
                    break
                excluded |= {patterns[name] for name in recorder.suspects}
                continue
        breathe()
        return Trace(
            recorder.placements,
            {name for name in inputs if patterns[name] in excluded} | recorder.transformed,
            recorder.derived & recorder.sources.keys(),
            {name for name, size in sizes.items() if size > max(1, recorder.filled.get(name, 0))},
            recorder.sources,
            recorder.stateful,
        )
    return Trace(opaque=set(checkpoint), unfilled=set(dict(model.named_parameters())))


class _Recorder(TorchDispatchMode):
    """Record copies from checkpoint tensors into the model, and skip every in-place operation."""

    def __init__(self, model: torch.nn.Module, inputs: Mapping[str, torch.Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.placements: list[Placement] = []
        self.derived: set[str] = set()
        self.filled: dict[str, int] = {}
        self.sources: dict[str, set[str]] = {}
        self.stateful: set[str] = set()
        self.transformed: set[str] = set()
        self.suspects: list[str] = []
        """The checkpoint tensors that the loader handled last."""
        self._inputs = inputs
        self._sources: dict[int, str] = {}
        self._computed: dict[int, tuple[torch.Tensor, list[str]]] = {}
        """Results computed from checkpoint tensors, with their names. Holding a result keeps its ID unique."""
        self._joined: dict[int, tuple[list[torch.Tensor], int]] = {}
        """For each computed tensor that is a concatenation, its parts and its dimension."""
        self._targets: dict[int, dict[str, torch.Tensor]] = {}
        for name, tensor in model_tensors(model).items():
            with contextlib.suppress(RuntimeError):  # quantized tensor subclasses may have no storage
                self._targets.setdefault(storage_id(tensor), {})[name] = tensor.detach()

    def feed(self, pause: Callable[[], None]) -> Iterator[tuple[str, torch.Tensor]]:
        for name, tensor in self._inputs.items():
            if due():
                self.__exit__(None, None, None)  # type: ignore[no-untyped-call]  # torch.compile sees modes of any thread
                try:
                    pause()
                finally:
                    self.__enter__()  # type: ignore[no-untyped-call]
            self._sources[storage_id(tensor)] = name
            self.suspects = [name]
            yield name, tensor
        self.suspects = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        operation = func.overloadpacket.__name__
        tensors = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor)]
        sources = [self._sources[key] for key in map(storage_id, tensors) if key in self._sources]
        computed = [name for key in map(storage_id, tensors) for name in self._computed.get(key, (None, ()))[1]]
        self.suspects = sources + computed or self.suspects
        if func.is_view:
            return func(*args, **kwargs)
        if operation == "copy_" and storage_id(args[1]) in self._computed and not self._is_input(args[0]):
            self._record_computed(args[0], args[1], computed)
            return args[0]
        if sources and operation == "copy_":
            self._record(args[0], args[1])
            return args[0]
        if sources and operation in {"clone", "_to_copy"} and kwargs.get("dtype") in {None, args[0].dtype}:
            return args[0].detach()
        if operation == "cat" and len(sources) == len(tensors) and len({tensor.dtype for tensor in tensors}) == 1:
            joined = func(*args, **kwargs)
            self._computed[storage_id(joined)] = joined, sources
            self._joined[storage_id(joined)] = tensors, args[1] if len(args) > 1 else kwargs.get("dim", 0)
            return joined
        if (sources or computed) and all(map(self._is_input, tensors)):
            return self._compute(func, args, kwargs, sources + computed)
        if sources or computed:
            raise NotImplementedError(f"the loader applies {operation}")
        for name in (name for tensor in tensors for name in self._targets.get(storage_id(tensor), ())):
            if operation in {"fill_", "zero_"}:  # padding
                self.filled[name] = self.filled.get(name, 0) + args[0].numel()
            else:
                self.derived.add(name)
                if name not in self.sources:
                    self.stateful.add(name)
        if func._schema.is_mutable:  # noqa: SLF001 -- torch has no public accessor
            return kwargs.get("out", args[0])
        if any(tensor.is_meta for tensor in tensors):  # the loader derives something from a stand-in parameter
            return _on_meta(func, args, kwargs)
        return func(*args, **kwargs)

    def _is_input(self, tensor: torch.Tensor) -> bool:
        return tensor.is_meta and storage_id(tensor) not in self._targets

    def _compute(self, func: Any, args: Any, kwargs: dict[str, Any], names: list[str]) -> Any:
        """Follow a transformed tensor, to learn which parameter it fills. It cannot be patched."""
        self.transformed.update(names)
        result = _on_meta(func, args, kwargs)
        for tensor in (leaf for leaf in tree_leaves(result) if isinstance(leaf, torch.Tensor)):
            self._computed[storage_id(tensor)] = tensor, list(set(names))
        return result

    def _record_computed(self, target: torch.Tensor, source: torch.Tensor, names: list[str]) -> None:
        key = storage_id(source)
        if key in self._joined and self.transformed.isdisjoint(names):
            (parts, dimension), whole = self._joined[key], self._computed[key][0]
            if tensor_format(source) == tensor_format(whole) and target.shape == whole.shape:
                sizes = [part.shape[dimension] for part in parts]
                for place, part in zip(torch.split(target, sizes, dimension), parts, strict=True):
                    self._record(place, part)
                return
        self.transformed.update(names)
        name, _ = self._parameter(target)
        self.derived.add(name)
        self.sources.setdefault(name, set()).update(names)
        self.filled[name] = self.filled.get(name, 0) + target.numel()

    def _parameter(self, target: torch.Tensor) -> tuple[str, int]:
        """Return the parameter that `target` is a view of, and the view's offset in it."""
        for name, parameter in self._targets.get(storage_id(target), {}).items():
            offset = int(target.storage_offset() - parameter.storage_offset())
            if target.dtype == parameter.dtype and 0 <= offset <= extent(parameter) - extent(target):
                return name, offset
        raise NotImplementedError("the loader copies to a temporary tensor")

    def _record(self, target: torch.Tensor, source: torch.Tensor) -> None:
        if not target.numel():
            return
        tensor = self._sources[storage_id(source)]
        strides = source.expand(target.shape).stride()
        axes = sorted((a for a in map(Axis, strides, target.shape, target.stride()) if a.size > 1), reverse=True)
        inner = 0
        for axis in reversed(axes):
            if axis.source_stride <= inner:
                raise NotImplementedError("the loader repeats elements")
            inner += (axis.size - 1) * axis.source_stride
        if source.dtype != self._inputs[tensor].dtype:
            raise NotImplementedError("the loader reinterprets the bytes")
        name, offset = self._parameter(target)
        self.placements.append(Placement(tensor, name, int(source.storage_offset()), offset, tuple(axes)))
        self.sources.setdefault(name, set()).add(tensor)
        self.filled[name] = self.filled.get(name, 0) + target.numel()


def _on_meta(func: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    args, kwargs = tree_map_only(torch.Tensor, lambda tensor: tensor.to("meta"), (args, kwargs))
    return func(*args, **kwargs | ({"device": torch.device("meta")} if "device" in kwargs else {}))


def storage_id(tensor: torch.Tensor) -> int:
    """Return an ID of a tensor's storage, which all of its views share."""
    return int(tensor.untyped_storage()._cdata)  # noqa: SLF001 -- meta tensors have no address to identify them


class _State:
    """A copy of the state that a loader can assign: `parameter.data`, and the entries of the dicts that modules hold.

    A trace swaps states at every pause. Only changed dicts are copied, as more would keep the garbage collector busy.
    """

    def __init__(self, model: torch.nn.Module) -> None:
        self._model = model
        self._tables: dict[int, tuple[dict[Any, Any], dict[Any, Any]]] = {}
        self._data: list[tuple[torch.Tensor, torch.Tensor]] = []

    def save(self) -> None:
        """Make the model's current state the snapshot."""
        saved = self._tables
        self._tables = {
            id(table): known if (known := saved.get(id(table))) and _same(*known) else (table, dict(table))
            for module in self._model.modules()
            for table in _tables(module)
        }
        self._data = [(tensor, tensor.data) for tensor in self._model.parameters()]

    def restore(self) -> None:
        for table, entries in self._tables.values():
            if not _same(table, entries):
                table.clear()
                table.update(entries)
        for tensor, original in self._data:
            tensor.data = original


def _tables(module: torch.nn.Module) -> Iterator[dict[Any, Any]]:
    """Yield a module's dicts, including those in dataclasses. SGLang's loaders keep halves of fused tensors there."""
    yield vars(module)
    for value in vars(module).values():
        if type(value) is dict:
            yield value
        elif _is_dataclass(type(value)):  # type: ignore[arg-type]
            yield from (each for each in getattr(value, "__dict__", {}).values() if type(each) is dict)


def _same(one: dict[Any, Any], other: dict[Any, Any]) -> bool:
    return len(one) == len(other) and all(map(is_, one, other)) and all(map(is_, one.values(), other.values()))


class _Sandbox:
    """Gives a model stand-in parameters while its loaders run, and undoes their assignments afterwards."""

    def __init__(self, model: torch.nn.Module, as_loaded: Parameters) -> None:
        self._serving, self._loading, self._as_loaded = _State(model), _State(model), as_loaded

    def __enter__(self) -> Self:
        self._serving.save()
        for module, parameters in self._as_loaded.items():
            set_parameters(module, parameters)
        return self

    def __exit__(self, *_: object) -> None:
        self._serving.restore()

    def pause(self) -> None:
        """Restore the model so that the engine can generate, then put the loaders' assignments back."""
        self._loading.save()
        self._serving.restore()
        try:
            breathe()
        finally:
            self._serving.save()
            self._loading.restore()


def set_parameters(module: torch.nn.Module, parameters: Mapping[str, torch.Tensor]) -> None:
    """Replace all of a module's own parameters, including any that post-processing has made plain attributes."""
    attributes = vars(module)
    unset = {name: None for name, value in attributes["_parameters"].items() if value is None}
    attributes["_parameters"] = unset | dict(parameters)
    for name in parameters:
        attributes.pop(name, None)
