"""Patch a live model in checkpoint coordinates, and compare it with a checkpoint.

All per-tensor work happens when `Elements` are built, while the engine still generates. Writing or comparing them
takes a few operations per device, however many tensors they belong to.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, cached_property, partial
from typing import Any, Final

import numpy as np
import torch
from numpy.typing import NDArray

from ....storage.parallel import in_threads
from ...client.delta import Delta, reader_threads
from ..checkpoint import Format, formats_of
from .device_memory import Memory
from .devices import Devices
from .formula import Derivation
from .gains import outgrown
from .layout import Checkpoint, Layout
from .offloaded import at_rest
from .repacker import Repacker
from .table import ConversionKind, PlacementTable
from .tracing import INTEGERS, Indices, Placement, as_integers, encode, model_tensors, tensor_format
from .verification import PlacementVerifier, Verified

SAMPLE_REGIONS: Final = 128
SAMPLE_ELEMENTS: Final = 256
_SAMPLE_RUN: Final = 64
SLICE_ELEMENTS: Final = 1 << 27


@dataclass(frozen=True, slots=True)
class _Origins:
    """Maps each value of an `Elements` to its placement, so that a mismatch can name its tensor."""

    placements: Sequence[Placement]
    rows: Indices
    ends: Indices
    memory: Memory
    """Keeps the parameters' storages alive."""

    def tensor(self, position: int) -> str:
        return self.placements[int(self.rows[self.ends.searchsorted(position, "right")])].tensor

    def select(self, positions: Indices) -> _Origins:
        return dataclasses.replace(self, ends=positions.searchsorted(self.ends))


@dataclass(frozen=True, slots=True, eq=False)
class Elements:
    """Values for some elements of the parameters on one device, as integers so that NaN payloads and -0.0 survive."""

    tensor: str
    """The name of the checkpoint tensor that the first value belongs to."""
    target: torch.Tensor = dataclasses.field(repr=False)
    """A flat view of the parameters' memory, which may be accessed only at `indices`."""
    indices: torch.Tensor
    values: torch.Tensor
    mask: int = 0
    """For 4-bit values, the mask of the nibble that they occupy in each byte. Otherwise 0."""
    origins: _Origins | None = dataclasses.field(default=None, repr=False)

    @property
    def is_plain(self) -> bool:
        """Whether these are whole elements in host memory, which any thread may write."""
        return self.target.device.type == "cpu" and self.origins is not None and not self.mask

    def write(self) -> None:
        """Write the values to the parameters."""
        self._write(self.indices.to(self.target.device))

    def _write(self, indices: torch.Tensor, out: int = 0) -> None:
        values = self.values.to(self.target.device)
        if self.mask:
            values = self.target.index_select(0, indices) & (255 - self.mask) | values
        if self.target.device.type == "cpu" and self.origins:  # faster than torch, and these indices are checked
            from . import kernels  # brings numba

            kernels.exchange(self.target.data_ptr(), values.element_size(), indices.numpy(), values.data_ptr(), out)
        else:
            self.target.index_copy_(0, indices, values)

    def write_and_compare(self) -> str | None:
        """Write the values and read all of them back. Return what `mismatch` returns."""
        if self.is_plain:
            self._write(self.indices, (held := np.empty_like(self.values.numpy())).ctypes.data)
            return self._first_wrong(held)
        self._write(indices := self.indices.to(self.target.device))
        return self._mismatch(indices)

    def match(self) -> bool:
        """Return whether the parameters hold the values."""
        return self.mismatch() is None

    def mismatch(self) -> str | None:
        """Return a checkpoint tensor whose values the parameters do not hold, or None."""
        return self._mismatch(self.indices.to(self.target.device))

    def _mismatch(self, indices: torch.Tensor) -> str | None:
        held = self.target.index_select(0, indices).cpu()
        return self._first_wrong((held & self.mask if self.mask else held).numpy())

    def _first_wrong(self, held: NDArray[Any]) -> str | None:
        wrong = np.flatnonzero(held != self.values.numpy())
        if not wrong.size:
            return None
        return self.origins.tensor(int(wrong[0])) if self.origins else self.tensor

    def thinned(self, count: int = SAMPLE_ELEMENTS) -> Elements:
        """Return at most `count` evenly spaced elements, as a sample that checks a write without a checkpoint."""
        return self.select(np.arange(0, len(self.indices), max(1, -(-len(self.indices) // count))))

    def select(self, positions: Indices) -> Elements:
        """Return the elements at some ascending positions."""
        indices, values = (torch.from_numpy(each.numpy()[positions]) for each in (self.indices, self.values))
        origins = self.origins and self.origins.select(positions)
        return dataclasses.replace(self, indices=indices, values=values, origins=origins)


def write_all(writes: Sequence[Elements], *, compare: bool) -> list[str | None]:
    """Write a delta, on several threads where it goes to host memory. With `compare`, return the mismatches."""
    write: Callable[[Elements], str | None] = Elements.write_and_compare if compare else Elements.write
    plain = [each for each in writes if each.is_plain]
    lost = in_threads(write, plain, reader_threads(sum(len(each.indices) for each in plain)))
    return lost + [write(each) for each in writes if not each.is_plain]


def _off_their_branch(derivations: Sequence[Derivation], writes: Sequence[Elements]) -> list[Derivation]:
    """Return the derivations whose formulas would not apply to the scales after these writes. Nothing is written."""
    widths = {scales.itemsize for each in derivations for scales in each.loaded.values()}
    plain = [each for each in writes if each.is_plain and each.values.itemsize in widths]
    if not plain:
        return []
    addresses = np.concatenate(
        [each.target.data_ptr() + each.indices.long().numpy() * each.values.itemsize for each in plain]
    )
    values, order = np.concatenate([each.values.long().numpy() for each in plain]), addresses.argsort()
    addresses, values = addresses[order], values[order]

    def written(scales: torch.Tensor) -> torch.Tensor:
        start, copy = scales.data_ptr(), scales.clone()
        own = slice(*addresses.searchsorted([start, start + scales.nbytes]))
        as_integers(copy.view(-1)).numpy()[(addresses[own] - start) // scales.itemsize] = values[own]
        return copy

    return [each for each in derivations if not each.replay({name: written(own) for name, own in each.loaded.items()})]


@dataclass(frozen=True, slots=True)
class Group:
    """Rows of the table that one operation can write."""

    table: PlacementTable
    memory: Memory
    span: torch.Tensor = dataclasses.field(repr=False)
    kind: ConversionKind
    members: Indices
    """The positions of this group's rows among all rows that were grouped."""
    starts: Indices
    """The offset of each row's parameter in `span`, in units."""

    @property
    def units(self) -> torch.Tensor:
        """The span as integers of a unit's width, or as bytes for 4-bit units."""
        width = max(1, self.kind.bits // 8)
        return self.span[: len(self.span) // width * width].view(INTEGERS[width])

    def elements(self, rows: Indices, ends: Indices, targets: Indices, values: torch.Tensor) -> list[Elements]:
        """Encode checkpoint values as writes to `targets`. Low and high nibbles are separate, as they share bytes."""
        origins = _Origins(self.table.placements, rows, ends, self.memory)
        units = encode(values, self.kind.target, self.kind.field)
        whole = Elements(origins.tensor(0), self.units, torch.from_numpy(targets), units, 0, origins)
        if self.kind.bits != 4:
            return [whole]
        halves = [(whole.select(np.flatnonzero(targets & 1 == half)), 4 * half) for half in (0, 1)]
        return [
            dataclasses.replace(each, indices=each.indices >> 1, values=each.values << shift, mask=15 << shift)
            for each, shift in halves
            if len(each.indices)
        ]


class Patcher:
    """Writes and compares the tensors of some placements. `parameters` looks up the tensors that these name."""

    def __init__(
        self,
        direct: Mapping[str, Sequence[Placement]],
        sources: Mapping[str, Format],
        dtypes: Mapping[str, torch.dtype],
        parameters: Callable[[list[str]], list[torch.Tensor]],
        devices: Devices,
    ) -> None:
        self.table = PlacementTable(direct, sources, dtypes)
        self.memory = partial(devices.memory, self.table, parameters)  # a method would tie the verifier into a cycle
        self._devices = devices
        self._sampler = np.random.default_rng()

    @cached_property
    def verifier(self) -> PlacementVerifier:
        """Compares these placements with a checkpoint."""
        return PlacementVerifier(self.table, self.memory, self._devices)

    def translate(self, delta: Delta, body: NDArray[np.uint8]) -> list[Elements]:
        """Return the writes of a delta whose values are in `body`, at the offsets that its columns give."""
        rows, entries = self.table.changed_rows(delta)
        writes = []
        for group in self.groups(rows):
            for each in self.table.locate(delta, rows[group.members], entries[group.members], group.starts, body=body):
                taken = torch.from_numpy(each.values.view(np.uint8)).view(group.kind.source)
                writes += group.elements(each.rows, each.ends, each.targets, taken)
        return writes

    def sample(self, checkpoint: Checkpoint) -> list[Elements]:
        """Return the expected values of a new random sample of elements."""
        table = self.table
        rows = self._sampler.choice(len(table.placements), min(SAMPLE_REGIONS, len(table.placements)), replace=False)
        sizes = np.array([table.placements[row].size for row in rows], np.int64).reshape(-1, 1, 1)
        # Runs, because each page of the checkpoint that the sample touches has to be mapped.
        firsts = self._sampler.integers(sizes, size=(rows.size, SAMPLE_ELEMENTS // _SAMPLE_RUN, 1))
        firsts = np.where(sizes <= SAMPLE_ELEMENTS, np.arange(0, SAMPLE_ELEMENTS, _SAMPLE_RUN)[:, None], firsts)
        ordinals = (firsts + np.arange(_SAMPLE_RUN)) % sizes
        return self.expect(checkpoint, rows, ordinals.reshape(rows.size, SAMPLE_ELEMENTS))

    def groups(self, rows: Indices) -> Iterator[Group]:
        """Group rows by their current span and their kind."""
        table, (memory, owners) = self.table, self.memory(rows)
        keys = memory.span_of[owners] * len(table.kinds) + table.kind[rows]
        for key in np.unique(keys).tolist():
            members, kind = np.flatnonzero(keys == key), table.kinds[key % len(table.kinds)]
            starts, misaligned = np.divmod(8 * memory.offsets[owners[members]], kind.bits)
            if misaligned.any():
                name = table.placements[rows[members[misaligned.argmax()]]].parameter
                raise ValueError(f"the memory of {name} is not aligned to its elements")
            yield Group(table, memory, memory.spans[key // len(table.kinds)], kind, members, starts)

    def expect(self, checkpoint: Checkpoint, rows: Indices, ordinals: Indices) -> list[Elements]:
        """Return the expected values of some elements. `ordinals[i]` numbers them within the placement `rows[i]`."""
        from . import kernels  # brings numba

        table = self.table
        addresses, _tensors = table.addresses(checkpoint, rows)
        expected = []
        for group in self.groups(rows):
            members, width = group.members, group.kind.source.itemsize
            sources, targets = table.elements(rows[members], ordinals[members])
            values = np.empty(sources.size, np.int64)
            kernels.gather((addresses[members, None] + sources * width).ravel(), width, values)
            taken = torch.from_numpy(values.astype(f"u{width}").view(np.uint8)).view(group.kind.source)
            ends = ordinals.shape[1] * np.arange(1, members.size + 1)
            expected += group.elements(rows[members], ends, (targets + group.starts[:, None]).ravel(), taken)
        return expected


class WeightMap(Layout):
    """Writes and compares the direct tensors of a layout."""

    def __init__(self, model: torch.nn.Module, checkpoint: Checkpoint, repacker: Repacker | None = None) -> None:
        super().__init__(model, checkpoint, repacker)
        self.source_formats = formats_of(checkpoint)
        self._compiled: tuple[int, Patcher] | None = None
        """The patcher for one revision of the layout."""
        self.devices = Devices()
        self._test_devices()

    def calibrate(self, checkpoint: Checkpoint, *, after_delta: bool = False) -> list[str]:
        """Like `Layout.calibrate`. It also repeats a device test that ran out of memory."""
        self._test_devices()
        return super().calibrate(checkpoint, after_delta=after_delta)

    def _test_devices(self) -> None:
        loaded, held = self.trace.sources, model_tensors(self._model).items()
        self.devices.test({name: each for name, each in held if name in loaded or isinstance(each, torch.nn.Parameter)})

    @property
    def device_path(self) -> str:
        """How this rank sums and addresses its parameters, such as "cuda: Triton sums, flat view"."""
        return str(self.devices)

    def probe_again(self) -> bool:
        """Repeat the probes that ran out of memory, and return whether any worked. If so, `calibrate` must follow."""
        repacker, modules, self.starved = self._repacker, self.starved, set()
        if repacker is None or not modules:
            return False
        if repacker.starved:
            repacker.learned, repacker.starved = {kind: each for kind, each in repacker.learned.items() if each}, False
        worked = self._learn(modules)
        self._requantized -= self._repackings.keys()
        if not worked and self.starved != modules and self._causes:
            self._classify()  # the cause is no longer a lack of memory
        return worked

    def _learn(self, modules: Iterable[str]) -> bool:
        wanted = set(modules) & self._as_loaded.keys()
        worked = super()._learn(wanted)
        if self._repacker and self._repacker.starved:
            self.starved |= wanted - self._repackings.keys()
        return worked

    def compile(self) -> None:
        """Build the tables and compile the kernels ahead of the first update. This does not touch the model."""
        from . import kernels  # brings numba
        from .sums import numba_kernel

        kernels.warm_up()
        numba_kernel.warm_up()
        _ = self._current().verifier

    def translate(self, delta: Delta, base: Checkpoint | None = None) -> list[Elements]:
        """Return this rank's writes for the direct tensors of a delta. With `base`, they hold the old values instead.

        Raises ValueError if the delta has other dtypes or shapes than the traced checkpoint.
        """
        if delta.relative:
            raise ValueError("a relative delta has no values to write")
        patcher = self._current()
        if base is None:
            return patcher.translate(delta, delta.body)
        patcher.table.changed_rows(delta)  # the formats are checked before `base` is indexed
        return patcher.translate(delta, _with_old_values(delta, base, self.direct.keys() & delta.formats.keys()))

    def branching(self, changed: Collection[str], writes: Sequence[Elements]) -> list[Derivation]:
        """Return the derivations whose formulas or gains may not hold after a delta's writes. Nothing is written."""
        found = _off_their_branch(self.derivations(changed), writes)
        if owners := {gain: each for each in self._deriving for gain in each.gains}:
            written = (
                (each.target.data_ptr() + each.indices.long().numpy(), each.values.numpy())
                for each in writes
                if each.values.itemsize == 1 and not each.mask
            )
            found += map(owners.__getitem__, outgrown(list(owners), written))
        return list(dict.fromkeys(found))

    def sample(self, checkpoint: Checkpoint) -> list[Elements]:
        """Return the expected values of a new random sample of elements. Its size does not depend on the model's."""
        return self._current().sample(checkpoint)

    def verify(self, checkpoint: Checkpoint, cursor: int = 0, max_elements: int = SLICE_ELEMENTS) -> Verified:
        """Compare the next slice of the direct tensors with a checkpoint. A pass starts and ends at cursor 0.

        A cursor stays valid as long as the same tensors are direct.
        """
        step = self._current().verifier.verify(checkpoint, cursor, max_elements)
        wrong = self.underived(cursor, cursor + step.elements, step.total).union(step.mismatched)
        return dataclasses.replace(step, mismatched=tuple(sorted(wrong)))

    def snapshot(self, checkpoint: Checkpoint) -> Callable[[], tuple[str, ...]]:
        """Sum all direct tensors now, and return a function that names those that differed from a checkpoint.

        That function does not touch the model, so it may run in another thread while the weights change.
        """
        return self._current().verifier.snapshot(checkpoint)

    def parameters(self, names: list[str]) -> list[torch.Tensor]:
        """Return many parameters as `parameter` does, with one look-up for each module."""
        modules: dict[str, Any] = {"": self._model}

        def module(path: str) -> Any:
            if path not in modules:
                parent, _, name = path.rpartition(".")
                child = getattr(module(parent), "_modules", {}).get(name)
                # SGLang's LoRA wrappers are absent from the trace, and back in place between commands.
                inner = getattr(child, "_modules", {}).get("base_layer")
                modules[path] = inner if inner is not None and inner is self._modules.get(path) else child
            return modules[path]

        found, listed = [], cache(partial(model_tensors, self._model))
        for name in names:
            path, _, attribute = name.rpartition(".")
            tensor = at_rest(module(path), attribute, getattr(module(path), "_parameters", {}).get(attribute))
            tensor = self._on_host.get(name) if tensor is None else tensor
            if tensor is None:  # a buffer, a plain attribute, or a name that the model makes up
                tensor = getattr(module(path), attribute, None)
                tensor = listed().get(name) if tensor is None else tensor
            if tensor is None or tensor_format(tensor) != self.formats[name]:
                raise ValueError(f"the engine changed the layout of {name}")
            found.append(tensor)
        return found

    def _current(self) -> Patcher:
        compiled = self._compiled
        if compiled is None or compiled[0] != self.revision:
            dtypes = {name: each[0] for name, each in self.formats.items()}
            compiled = self._compiled = (
                self.revision,
                Patcher(self.direct, self.source_formats, dtypes, self.parameters, self.devices),
            )
        return compiled[1]


def _with_old_values(delta: Delta, base: Checkpoint, names: set[str]) -> NDArray[np.uint8]:
    """Return an array laid out like the delta's body, with the values from `base` for the tensors in `names`."""
    body = np.empty(delta.body.size, np.uint8)
    for name in names:
        changed = delta[name]
        old = _take(base[name], changed.indices.astype(np.int64)).numpy().view(np.uint8)
        body[changed.values_at : changed.values_at + old.size] = old
    return body


def _take(tensor: torch.Tensor, indices: Indices) -> torch.Tensor:
    return as_integers(tensor.reshape(-1)).index_select(0, torch.from_numpy(indices))
