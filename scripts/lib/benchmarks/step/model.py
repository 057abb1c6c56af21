"""Make a BF16 checkpoint and change it as training does, in time proportional to the changes."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable
from functools import cache, cached_property, partial
from pathlib import Path

import codec_data
import numpy as np
from numpy.typing import NDArray
from trainer import Tensor, write_safetensors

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


class Model:
    """Each tensor is another rotation of one FP32 master, which takes Gaussian steps that change `share` of it."""

    def __init__(self, folder: Path, size_bytes: int, share: float) -> None:
        self.file = folder / "model.safetensors"
        self.count = max(1, size_bytes // TENSOR_BYTES)
        self.size_bytes = self.count * TENSOR_BYTES
        self._random = np.random.default_rng(0)
        self._master = self._random.standard_normal(ELEMENTS, np.float32) * np.float32(0.02)
        self._noise = self._random.standard_normal(2 * ELEMENTS, np.float32) * np.float32(_spread_for(share))
        self._rounded = codec_data.to_bf16(self._master)
        self._changed: NDArray[np.intp] = np.empty(0, np.intp)
        twice = np.tile(self._rounded, 2)
        rotated = (twice[self._shift(number) :][:ELEMENTS].view(np.uint8) for number in range(self.count))
        write_safetensors(self.file, {name_of(n): Tensor("BF16", SHAPE, data) for n, data in enumerate(rotated)}, {})
        self.tensors = mapped(self.file, self.count)

    def step(self) -> None:
        """Write the next version over the previous one."""
        self._master += self._noise[self._random.integers(ELEMENTS) :][:ELEMENTS]
        before, self._rounded = self._rounded, codec_data.to_bf16(self._master)
        self._changed = np.flatnonzero(before != self._rounded)
        values = self._rounded[self._changed]
        for number, tensor in enumerate(self.tensors):
            tensor[(self._changed - self._shift(number)) % ELEMENTS] = values

    def check(self, delta: Delta) -> None:
        """Exit unless a delta holds exactly the changes of the last step."""
        if len(delta) != self.count * bool(len(self._changed)):
            raise SystemExit(f"the delta changes {len(delta)} tensors, but the step changed {self.count}")
        for number, tensor in enumerate(self.tensors if delta else ()):
            changed = delta[name_of(number)]
            indices = np.sort((self._changed - self._shift(number)) % ELEMENTS, kind="stable")
            if not np.array_equal(changed.indices, indices) or not np.array_equal(changed.values, tensor[indices]):
                raise SystemExit(f"the delta of {changed.name} differs from the trainer's changes")

    def read_s(self) -> float:
        """Return the CPU seconds that one thread takes to read the model's memory once."""
        return _timed(self._read)

    @cached_property
    def _read(self) -> Callable[[], object]:
        """The faster of two ways to read the model."""
        data = self.tensors.reshape(-1)
        ways: list[Callable[[], object]] = [data.max, partial(np.bitwise_xor.reduce, data.view(np.uint64))]
        return min(ways, key=lambda read: statistics.median(_timed(read) for _ in range(3)))

    @staticmethod
    def _shift(number: int) -> int:
        return number * _ROTATION % ELEMENTS


def _timed(work: Callable[[], object]) -> float:
    began = time.thread_time()
    work()
    return time.thread_time() - began
