"""Check that a reload wrote every parameter that is loaded from the checkpoint. Engines report success regardless.

A few low bits of each parameter are flipped before the reload. A parameter that still has them afterwards was
skipped, and gets its bits back. This costs no pass over the model, works on the first load, and is not misled by a
change that rounding absorbs.
"""

from __future__ import annotations

import functools
import secrets
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import torch

from ..checkpoint import MappedCheckpoint
from ..placement.tracing import Trace, extent, model_tensors
from ..tensor_names import model_folder, weight_files

_MARKED_ELEMENTS: Final = 16


@dataclass(frozen=True, slots=True)
class Destination:
    """A group of checkpoint tensors and parameters. Loading the tensors must write at least one of the parameters."""

    module: str
    parameters: frozenset[str]
    tensors: frozenset[str]


def destinations(model: torch.nn.Module, trace: Trace) -> list[Destination]:
    """Find where a reload must write: from the trace, and by name for tensors whose loaders could not be traced."""
    parameters = model_tensors(model)
    found = [
        Destination(parameter.rpartition(".")[0], frozenset({parameter}), frozenset(tensors))
        for parameter, tensors in trace.sources.items()
        if parameter not in trace.stateful
    ]
    unexplained = trace.unfilled - trace.sources.keys()
    largest: dict[str, str] = {}
    for name in sorted(unexplained & parameters.keys(), key=lambda name: parameters[name].numel()):
        if parameters[name].dim() > 1:
            largest[name.rpartition(".")[0]] = name
    below: dict[str, set[str]] = {}
    for name in largest.values():
        for path in _paths(name):
            below.setdefault(path, set()).add(name)
    modules = {path for name, _ in model.named_modules() for path in _paths(f"{name}.")}
    owned: dict[str, set[str]] = {}
    for tensor in trace.opaque.difference(*trace.sources.values()):
        owned.setdefault(next((path for path in _paths(tensor) if path in modules), ""), set()).add(tensor)
    return found + [
        Destination(path, frozenset(below[path]), frozenset(owned[path])) for path in owned.keys() & below.keys()
    ]


def _paths(name: str) -> Iterator[str]:
    """Yield the paths of a tensor's enclosing modules, innermost first.

    They start at the name of the list of layers, because engines rename what precedes it.
    """
    parts = name.split(".")[:-1]
    start = max(0, next((index for index, part in enumerate(parts) if part.isdecimal()), 0) - 1)
    return (".".join(parts[start:end]) for end in range(len(parts), start, -1))


class Marks:
    """Flips bits in the parameters that a reload must write, to detect those that it skips."""

    def __init__(self, model: torch.nn.Module, expected: Collection[Destination]) -> None:
        self._model = model
        self._expected = expected
        # A retry does not repeat a chance match with the new values. Neighbours differ, because kernels repeat scales.
        first = secrets.randbelow(7)
        self._masks = [1 + (first + step) % 7 for step in range(_MARKED_ELEMENTS)]
        heads = self._heads({name for each in expected for name in each.parameters})
        self._flip(heads.values())
        self._marked = {name: head.clone() for name, head in heads.items()}

    def remove(self) -> list[Destination]:
        """Restore the parameters that the reload skipped, and return the destinations that it skipped entirely."""
        heads = {
            name: head
            for name, head in self._heads(self._marked).items()
            if head.device == self._marked[name].device and torch.equal(head, self._marked[name])
        }
        self._flip(heads.values())
        return [each for each in self._expected if each.parameters <= heads.keys()]

    def _heads(self, names: Collection[str]) -> dict[str, torch.Tensor]:
        """Return views of the lowest byte of each parameter's first elements."""
        heads = {}
        for name, parameter in model_tensors(self._model).items():
            if name in names and not parameter.is_meta and (count := min(_MARKED_ELEMENTS, _first_run(parameter))):
                first = parameter.data.as_strided((count,), (1,))
                heads[name] = first.view(torch.uint8)[:: parameter.element_size()]
        return heads

    def _flip(self, heads: Collection[torch.Tensor]) -> None:
        on_device = functools.cache(lambda device: torch.tensor(self._masks, dtype=torch.uint8).to(device))
        with torch.inference_mode():
            for head in {head.data_ptr(): head for head in heads}.values():  # aliases are flipped once
                head.bitwise_xor_(on_device(head.device)[: len(head)])


def _first_run(tensor: torch.Tensor) -> int:
    """Return how many contiguous elements a tensor has at its start. ROCm's kernels pad each row."""
    if extent(tensor) == tensor.numel():
        return tensor.numel()
    return max((size for size, stride in zip(tensor.shape, tensor.stride(), strict=True) if stride == 1), default=0)


class Origin:
    """The checkpoint that the engine started with. A module that reloads skip still holds its values."""

    def __init__(self, model: str) -> None:
        self._folder = model_folder(model) if model else None
        self._stamps = self._read_stamps()

    def equals(self, path: str, tensors: Iterable[str]) -> bool:
        """Return whether a checkpoint is known to have the same bytes for these tensors."""
        if not self._stamps or self._stamps != self._read_stamps() or Path(path).samefile(str(self._folder)):
            return False
        old, new = MappedCheckpoint(str(self._folder)), MappedCheckpoint(path)
        return all(name in old and torch.equal(_bytes(old[name]), _bytes(new[name])) for name in tensors)

    def _read_stamps(self) -> list[int]:
        try:
            return [file.stat().st_ctime_ns for file in weight_files(self._folder)] if self._folder else []
        except (OSError, ValueError, KeyError):
            return []


def _bytes(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.reshape(-1).view(torch.uint8)
