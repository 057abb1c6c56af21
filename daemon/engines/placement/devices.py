"""Test which ways of addressing and summing memory work on a rank's devices, and use the best one.

The flat view rests on a private call of torch, and the Triton kernel on a compiler and a driver. Each is therefore
tested on the device before the first update, and has a fallback. No test writes to a parameter.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final, Literal, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from ..slices import aside
from .device_memory import Memory
from .sums import torch_kernel
from .sums.plan import ADDRESS, PLAN, ReadPlan, ReadPlans, Sums
from .sums.sweep import UNIT_COST
from .table import PlacementTable
from .tracing import INTEGERS, Axis, Indices

Kernel = Literal["numba", "Triton", "torch", "host"]
"""The kernel that computes sums. With "host", the device only gathers the units, and all are downloaded."""

_log = logging.getLogger(__name__)
_ONE_ADDRESS_SPACE: Final = frozenset({"cpu", "cuda", "xpu"})
"""Devices whose pointers are plain addresses."""
_COSTS: Final = {
    "Triton": (1, UNIT_COST),
    "torch": (UNIT_COST, UNIT_COST),
    "numba": (UNIT_COST, 32 * UNIT_COST),
    "host": (32 * UNIT_COST, 32 * UNIT_COST),
}
"""Each kernel's estimated cost for a unit and for a widened unit. Torch's arithmetic is slow on a CPU."""
_TEST_BYTES: Final = 1024
_TEST_INDICES: Final = 32
"""How many elements of each tensor the test accesses. torch may use other kernels for very few indices."""
_TEST_PLANS: Final = (
    (ReadPlan((Axis(1 << 31, 80, 8), Axis(1, 111, 4)), 16, 16), 16),
    (ReadPlan((Axis(1, 5, 192), Axis(20, 3, 64), Axis(5, 4, 16)), 64, 64), 64),
    (ReadPlan((Axis(1, 99, 2),), 8, 8), 4),
    (ReadPlan((Axis(1, 33, 3),), 4, 4, offsets=(0, 101, 0, 500), fields=2), 8),
    (ReadPlan((Axis(1, 33, 8),), 32, 16, shift=16, zeros=1), 16),
    (ReadPlan((Axis(1, 33, 8),), 32, 16, widened=(torch.int16, torch.int32)), 16),
)
"""The test's plans, with their element widths.

They cover every kernel branch, and the first needs two Triton programs.
"""


class _Path(NamedTuple):
    kernel: Kernel
    flat: bool
    final: bool
    """False if the test must be repeated, because memory or the model's parameters were unavailable."""

    def __str__(self) -> str:
        return f"{self.kernel} sums, {'flat view' if self.flat else 'one view per allocation'}"


class Devices:
    """The devices of one rank. `test` and `sums` use them, so they need the engine's thread or a job's turn."""

    def __init__(self) -> None:
        self._paths: dict[torch.device, _Path] = {}
        self._homes: dict[str, torch.device] = {}

    def __str__(self) -> str:
        paths = ((each.type, self._paths.get(each, "not tested yet")) for each in set(self._homes.values()))
        return "; ".join(sorted({f"{kind}: {path}" for kind, path in paths}))

    def test(self, parameters: Mapping[str, torch.Tensor]) -> None:
        """Test the host and the parameters' devices, once. A test that ran out of memory is repeated."""
        self._homes = {name: each.device for name, each in parameters.items() if not each.is_meta}
        for device in {torch.device("cpu"), *self._homes.values()}:
            if device not in self._paths or not self._paths[device].final:
                with contextlib.suppress(torch.OutOfMemoryError):
                    self._test(device, [parameters[name] for name, home in self._homes.items() if home == device])

    def memory(
        self, table: PlacementTable, parameters: Callable[[list[str]], list[torch.Tensor]], rows: Indices
    ) -> tuple[Memory, Indices]:
        """Return the current memory of some rows' parameters, and the number of each row's parameter in it."""
        numbers, owners = np.unique(table.parameter[rows], return_inverse=True)
        return self.memory_of(parameters([table.parameters[number] for number in numbers.tolist()])), owners

    def memory_of(self, tensors: Sequence[torch.Tensor]) -> Memory:
        """Return the memory of some tensors, in a flat view on each device where that works."""
        return Memory(tensors, {device for device, path in self._paths.items() if path.flat})

    def costs(self, table: PlacementTable, widened: NDArray[np.bool_] | bool = False) -> Indices:
        """Return the cost of a unit in each row of a table, for a `Sweep`. `widened` rows take the torch kernel."""
        known = {device: _COSTS[path.kernel] for device, path in self._paths.items()}
        homes = (self._homes.get(name, torch.device("cpu")) for name in table.parameters)
        costs = np.array([known.get(home, _COSTS["torch"]) for home in homes], np.int64).reshape(-1, 2)
        return costs[table.parameter, np.asarray(widened, np.int64)]

    def sums(self, memory: Memory, owners: Indices, work: Indices, plans: ReadPlans, slots: int) -> Sums:
        """Return the sums in `slots` slots, which are all that is downloaded.

        Each row's address counts from the parameter of `memory` that `owners` gives.
        """
        sums, homes = np.zeros(slots, np.uint64), [span.device for span in memory.spans]
        spans = memory.span_of[owners]
        for device in {homes[number] for number in np.unique(spans).tolist()}:
            here = np.array([home == device for home in homes])[spans]
            if device not in self._paths:
                self._test(device, None)
            sums += _sum(self._paths[device].kernel, memory, owners[here], work[here], plans, slots)
        return sums

    def _test(self, device: torch.device, parameters: Sequence[torch.Tensor] | None) -> None:
        path, problems = _choose(device, parameters)
        if problems and path != self._paths.get(device):
            _log.warning("patchswarm: %s takes a slower path (%s), because %s", device, path, ", and ".join(problems))
        self._paths = self._paths | {device: path}  # other threads may be reading it


def _sum(kernel: Kernel, memory: Memory, owners: Indices, work: Indices, plans: ReadPlans, slots: int) -> Sums:
    """Sum rows that are on one device."""
    spans, work = memory.span_of[owners], work.copy()
    work[:, ADDRESS] += 2 * memory.offsets[owners]
    out = torch.zeros(slots, dtype=torch.int64, device="cpu" if kernel == "host" else memory.spans[spans[0]].device)
    plain = plans.widened[work[:, PLAN]] | (kernel in {"torch", "host"})
    if not plain.all():
        rows = work[~plain]
        rows[:, ADDRESS] += 2 * memory.addresses[spans[~plain]]
        if kernel == "Triton":
            from .sums import triton_kernel

            triton_kernel.add_sums(rows, plans, out)
        else:
            from .sums import numba_kernel

            numba_kernel.add_sums(rows, plans.code, out.numpy().view(np.uint64))
    for number in np.unique(spans[plain]).tolist():
        torch_kernel.add_sums(memory.spans[number], work[plain & (spans == number)], plans, out)
    sums: Sums = out.cpu().numpy().view(np.uint64)
    return sums


def _choose(device: torch.device, parameters: Sequence[torch.Tensor] | None) -> tuple[_Path, list[str]]:
    """Return the fastest working method, and why faster ones failed. Raises OutOfMemoryError if no kernel has room."""
    problems, starved = [], []

    def passes(subject: str, test: Callable[[], bool]) -> bool:
        try:
            if test():
                return True
            problems.append(f"the {subject} gave wrong results")
        except Exception as error:  # an import, a compiler or a driver may raise anything
            lines = str(error).strip().splitlines()  # a driver names the cause first, and a compiler last
            cause = " ... ".join(line[:200] for line in lines[:1] + lines[1:][-1:])
            problems.append(f"the {subject} failed ({type(error).__name__}: {cause})")
            if "out of memory" in str(error):  # loading a kernel needs memory outside torch's allocator
                starved.append(subject)
        return False

    flat = False
    if parameters is not None and device.type in _ONE_ADDRESS_SPACE:
        flat = passes("flat view", partial(_flat_view_works, device, parameters))
    kernel: Kernel = "numba"
    if device.type != "cpu":
        kernels: tuple[Kernel, ...] = ("Triton", "torch") if device.type == "cuda" else ("torch",)
        kernel = next((k for k in kernels if passes(f"{k} kernel", partial(_kernel_works, k, device))), "host")
    if "torch kernel" in starved:
        raise torch.OutOfMemoryError(problems[-1])
    return _Path(kernel, flat, parameters is not None and not starved), problems


def _test_data() -> torch.Tensor:
    return torch.from_numpy(np.random.default_rng(0).integers(256, size=_TEST_BYTES, dtype=np.uint8))


def _flat_view_works(device: torch.device, parameters: Sequence[torch.Tensor]) -> bool:
    """Read across the whole model through a flat view, and then write to two scratch tensors through another."""
    data = _test_data()
    scratch = [each.to(device, copy=True) for each in data.chunk(2)]
    held = sorted((each for each in parameters if each.numel() and each.data_ptr()), key=torch.Tensor.data_ptr)
    ends = [each.data.as_strided((1,), (1,)).view(torch.uint8) for each in (*held[:1], *held[-1:], *scratch)]
    far, near = Memory(ends, {device}), Memory(scratch, {device})
    for memory, tensors in (far, ends), (near, scratch):  # a wrong address must not reach the device
        addresses = (memory.addresses[0] + memory.offsets).tolist()
        if memory.spans[0].device != device or addresses != [each.data_ptr() for each in tensors]:
            return False
    read = far.spans[0].index_select(0, torch.from_numpy(np.tile(far.offsets, _TEST_INDICES)).to(device))
    if not torch.equal(read, torch.stack([each[0] for each in ends]).repeat(_TEST_INDICES)):
        return False
    for width, dtype in INTEGERS.items():
        values = data.view(dtype).view(2, -1)[:, :_TEST_INDICES].bitwise_not_().flatten().to(device)
        places = np.add.outer(near.offsets // width, np.arange(_TEST_INDICES)).ravel()
        units, indices = near.spans[0].view(dtype), torch.from_numpy(places).to(device)
        if not torch.equal(units.index_copy_(0, indices, values).index_select(0, indices), values):
            return False
    return torch.equal(torch.cat(scratch).cpu(), data)


def _kernel_works(kernel: Kernel, device: torch.device) -> bool:
    """Compare a kernel with the CPU's on scratch data."""
    data, plans = _test_data(), ReadPlans(plan for plan, _ in _TEST_PLANS)
    work = np.array([(16, 7, n, 1, plan.axes[0].size, bits, n // 2) for n, (plan, bits) in enumerate(_TEST_PLANS)])
    task = np.zeros(len(work), np.int64), work, plans, len(work)
    with aside():  # compiling takes seconds
        if kernel == "Triton":
            from .sums import triton_kernel

            triton_kernel.warm_up(device)
        expected = _sum("numba", Memory([data]), *task)
    return np.array_equal(_sum(kernel, Memory([data.to(device)]), *task), expected)
