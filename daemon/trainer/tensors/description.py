"""Describe a checkpoint before it is written: its tensors, where each comes from, and its other files."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from math import prod
from typing import Any, Final

from ....storage.checkpoint.lost_tensors import counted
from .arrays import Cast, Spec, identity, spec_of

METADATA: Final = {"format": "pt"}
SCALE: Final = "_scale_inv"
"""The suffix that turns the name of an FP8 weight into that of its block scales."""
_LARGE_ELEMENTS: Final = 1 << 27
"""A group whose inputs are this large is quantized and freed before the next is gathered or converted."""


@dataclass(frozen=True, slots=True)
class View:
    """A strided part of a row-major tensor, in elements."""

    offset: int
    shape: tuple[int, ...]
    stride: tuple[int, ...]

    @classmethod
    def whole(cls, shape: Sequence[int]) -> View:
        """Return the view that covers a tensor of this shape."""
        return cls(0, tuple(shape), tuple(prod(shape[axis + 1 :]) for axis in range(len(shape))))

    @property
    def contiguous(self) -> bool:
        """Whether the view is one run of elements that starts at `offset`."""
        strides = zip(self.shape, self.stride, View.whole(self.shape).stride, strict=True)
        return all(size == 1 or stride == dense for size, stride, dense in strides)

    def of(self, tensor: Any) -> Any:
        """Return this part of a whole tensor. Nothing is copied if the tensor is contiguous."""
        if self == View.whole(tensor.shape):
            return tensor
        tensor = tensor.contiguous()
        return tensor.as_strided(self.shape, self.stride, tensor.storage_offset() + self.offset)


@dataclass(frozen=True, slots=True)
class Group:
    """Tensors of the trainer that are converted together into tensors of the checkpoint."""

    inputs: Mapping[str, Any]
    """The trainer's live tensors, which may be DTensors. A tensor that comes from the base checkpoint has none."""
    outputs: Sequence[str]
    convert: Callable[[Mapping[str, Any]], Iterable[tuple[str, Any]]]
    """Turns the whole inputs into the outputs, in order. `Export.cast` is still to be applied to them."""
    views: Mapping[str, View] | None = None
    """Each output's view of the single input, if all outputs are views. Shards then need no gather."""
    source: Group | None = None
    """The group before quantization, if this one has quantized outputs."""

    @classmethod
    def of_views(cls, name: str, tensor: Any, views: Mapping[str, View]) -> Group:
        """Return the group whose outputs are parts of one tensor."""

        def convert(whole: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
            return ((output, view.of(whole[name])) for output, view in views.items())

        return cls({name: tensor}, list(views), convert, views)

    @classmethod
    def unchanged(cls, name: str, tensor: Any) -> Group:
        """Return the group of a tensor that the checkpoint holds as it is."""
        return cls.of_views(name, tensor, {name: View.whole(tensor.shape)})


@dataclass(frozen=True)
class Export:
    """A planned checkpoint. It refers to the trainer's tensors and copies none."""

    groups: Sequence[Group]
    specs: Mapping[str, Spec]
    """Each output's final dtype and shape, in the order of `tensors()`."""
    cast: Cast
    metadata: Mapping[str, str]
    """The `__metadata__` of each safetensors file."""
    stem: str = "model"
    """The weight file's name without suffix. An "adapter_model" must be a single file."""
    side_files: Mapping[str, bytes] = field(default_factory=dict)
    omitted: frozenset[str] = frozenset()
    """Tensors that a version may have or lack: tied ones, and those of the base that the model does not load."""
    warnings: Sequence[str] = ()
    quantization: Any = None
    """The `Quantizer` that has made this export from an unquantized one."""
    carried: Sequence[str] = ()
    """Tensors that the trainer lacks, and that come from the checkpoint which `quantize_like` names."""
    dropped: Sequence[str] = ()
    """The trainer's tensors that this checkpoint lacks, or replaces with its own calibrated values."""
    replaces_layout: bool = False
    """Whether the latest version is this adapter in PEFT's layout, so other names and shapes are expected."""

    def departures(self) -> list[str]:
        """Return the warnings about `carried` and `dropped`."""
        texts = (
            (self.carried, "the trainer lacks {}, which the version copies from the quantized checkpoint"),
            (self.dropped, "the version follows the quantized checkpoint, and so leaves out the trainer's {}"),
        )
        return [text.format(counted(list(names))) for names, text in texts if names]

    def tensors(self) -> Iterator[tuple[str, Any]]:
        """Yield each output. DTensors are gathered one group at a time, so every rank must iterate to the end."""
        return self.outputs(self.groups, gathered)

    def outputs(self, groups: Iterable[Group], whole: Callable[[Any], Any]) -> Iterator[tuple[str, Any]]:
        """Yield the outputs of some groups in order. `whole` turns an input into a whole tensor.

        Small weights of successive groups are quantized together. Quantized outputs are in host memory.
        """

        def inputs(group: Group) -> dict[str, Any]:
            return {name: whole(tensor) for name, tensor in group.inputs.items()}

        waiting: list[Group] = []
        for group in groups:
            if not self.quantization:
                yield from group.convert(inputs(group))
                continue
            waiting.append(group)
            if sum(prod(each.shape) for each in group.inputs.values()) >= _LARGE_ELEMENTS:
                yield from self.quantization.outputs((each, inputs(each)) for each in waiting)
                waiting = []
        if waiting:
            yield from self.quantization.outputs((each, inputs(each)) for each in waiting)


def export_tensors(tensors: Mapping[str, Any], cast: Cast) -> Export:
    """Plan the checkpoint of a state dict of whole tensors. Raises BadTensorError."""
    tensors, aliases = untied(tensors)
    specs = {name: spec_of(name, tensor, cast) for name, tensor in tensors.items()}
    groups = [Group.unchanged(name, tensor) for name, tensor in tensors.items()]
    return Export(groups, specs, cast, {**aliases, **METADATA}, omitted=frozenset(aliases))


def gathered(tensor: Any) -> Any:
    """Return a whole tensor. For a DTensor this is a collective call."""
    return on_mesh_device(tensor).full_tensor() if hasattr(tensor, "full_tensor") else tensor


def on_mesh_device(tensor: Any) -> Any:
    """Move an offloaded DTensor to its mesh's device, because the backend may have no collectives for the CPU."""
    mesh = getattr(tensor, "device_mesh", None)
    return tensor if mesh is None or tensor.device.type == mesh.device_type else tensor.to(mesh.device_type)


def untied(tensors: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, str]]:
    """Drop names that alias an earlier tensor. Return the remaining tensors, and each dropped name's original.

    In a state dict the first name is the input embedding, which is the one that loaders look for.
    """
    first: dict[object, str] = {}
    kept: dict[str, Any] = {}
    aliases: dict[str, str] = {}
    for name, tensor in tensors.items():
        known = identity(tensor)
        if known is not None and first.setdefault(known, name) != name:
            aliases[name] = first[known]
        else:
            kept[name] = tensor
    return kept, aliases
