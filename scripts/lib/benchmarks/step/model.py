"""Make a BF16 checkpoint and change it as training does, in time proportional to the changes."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Mapping
from functools import cache, cached_property, partial
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from workloads import codec_data
from workloads.trainer import Tensor, read_safetensors, write_safetensors

from patchswarm.daemon.client.delta import Delta

SHAPE = (4096, 2048)
ELEMENTS = SHAPE[0] * SHAPE[1]
TENSOR_BYTES = 2 * ELEMENTS
_ROTATION = 100_003

_spread_for = cache(codec_data.spread_for)


def name_of(number: int) -> str:
    """Return a tensor's name. Names sort as the numbers do."""
    return f"layers.{number:06}.weight"


def mapped(file: Path, count: int) -> NDArray[np.uint16]:
    """Map the checkpoint's tensors, writable, as (count, ELEMENTS)."""
    return np.asarray(np.memmap(file, np.uint8, "r+"))[-count * TENSOR_BYTES :].view(np.uint16).reshape(count, -1)


def steps_between(old: NDArray[np.uint16], new: NDArray[np.uint16]) -> NDArray[np.uint16]:
    """Return the steps of a relative delta between BF16 values, computed without the codec."""
    return ordered(new) - ordered(old)


def typical_steps(share: float) -> NDArray[np.uint16]:
    """Return a sample of the steps that Gaussian updates make when they change `share` of the weights."""
    old, new = (each.view(np.uint16) for each in codec_data.synthetic(1 << 22, _spread_for(share)))
    return steps_between(old[old != new], new[old != new])


def ordered(values: NDArray[np.uint16]) -> NDArray[np.uint16]:
    """Map BF16 values to integers of the same order, or back."""
    return np.where(values >> 15, values ^ np.uint16(0x7FFF), values)


class Generator:
    """Each tensor is another rotation of one FP32 master, which takes Gaussian steps that change `share` of it.

    The tensors are overlapping views of 32 MiB, so a model of any size fits in memory.
    """

    def __init__(self, size_bytes: int, share: float) -> None:
        self.count = max(1, size_bytes // TENSOR_BYTES)
        self.size_bytes = self.count * TENSOR_BYTES
        self._random = np.random.default_rng(0)
        self._master = self._random.standard_normal(ELEMENTS, np.float32) * np.float32(0.02)
        self._noise = self._random.standard_normal(2 * ELEMENTS, np.float32) * np.float32(_spread_for(share))
        self._twice = np.tile(codec_data.to_bf16(self._master), (2, 1))
        self._changed: NDArray[np.intp] = np.empty(0, np.intp)
        self._steps: NDArray[np.uint16] = np.empty(0, np.uint16)
        self.views = {name_of(n): self._twice.reshape(-1)[self._shift(n) :][:ELEMENTS] for n in range(self.count)}

    def step(self) -> None:
        """Write the next version over the previous one."""
        self._master += self._noise[self._random.integers(ELEMENTS) :][:ELEMENTS]
        rounded = codec_data.to_bf16(self._master)
        self._changed = np.flatnonzero(self._twice[0] != rounded)
        self._steps = steps_between(self._twice[0, self._changed], rounded[self._changed])
        self._twice[:, self._changed] = rounded[self._changed]

    def check(self, delta: Delta, *, relative: bool = False) -> None:
        """Exit unless a delta holds exactly the changes of the last step."""
        if len(delta) != self.count * bool(len(self._changed)):
            raise SystemExit(f"the delta changes {len(delta)} tensors, but the step changed {self.count}")
        values = self._steps if relative else self._twice[0, self._changed]
        for number in range(len(delta)):
            changed, indices = delta[name_of(number)], (self._changed - self._shift(number)) % ELEMENTS
            order = indices.argsort(kind="stable")
            if not np.array_equal(changed.indices, indices[order]) or not np.array_equal(changed.values, values[order]):
                raise SystemExit(f"the delta of {changed.name} differs from the trainer's changes")

    def check_files(self, folder: Path) -> None:
        """Exit unless the checkpoint in a folder has exactly the model's tensors and bytes."""
        files = (read_safetensors(path)[0] for path in folder.glob("*.safetensors"))
        self.check_tensors({name: tensor.data for tensors in files for name, tensor in tensors.items()})

    def check_tensors(self, tensors: Mapping[str, NDArray[Any]]) -> None:
        """Exit unless some arrays are exactly the model's tensors."""
        if tensors.keys() != self.views.keys() or not all(
            np.array_equal(tensors[name].reshape(-1).view(np.uint16), view) for name, view in self.views.items()
        ):
            raise SystemExit("the reader has other bytes than were published")

    @staticmethod
    def _shift(number: int) -> int:
        return number * _ROTATION % ELEMENTS


class Model(Generator):
    """A generator that also keeps its tensors in a checkpoint file."""

    def __init__(self, folder: Path, size_bytes: int, share: float) -> None:
        super().__init__(size_bytes, share)
        self.file = folder / "model.safetensors"
        tensors = {name: Tensor("BF16", SHAPE, view.view(np.uint8)) for name, view in self.views.items()}
        write_safetensors(self.file, tensors, {})
        self.tensors = mapped(self.file, self.count)

    def step(self) -> None:
        """Write the next version over the previous one."""
        super().step()
        values = self._twice[0, self._changed]
        for number, tensor in enumerate(self.tensors):
            tensor[(self._changed - self._shift(number)) % ELEMENTS] = values

    def read_s(self) -> float:
        """Return the CPU seconds that one thread takes to read the model's memory once."""
        return _timed(self._read)

    @cached_property
    def _read(self) -> Callable[[], object]:
        """The faster of two ways to read the model."""
        data = self.tensors.reshape(-1)
        ways: list[Callable[[], object]] = [data.max, partial(np.bitwise_xor.reduce, data.view(np.uint64))]
        return min(ways, key=lambda read: statistics.median(_timed(read) for _ in range(3)))


def _timed(work: Callable[[], object]) -> float:
    began = time.thread_time()
    work()
    return time.thread_time() - began
