"""Define a BF16 MoE whose versions follow from their numbers, and encode its steps without comparing any bytes.

Odd versions are all zeros, so sparse files hold them exactly. Even versions differ at random positions, by steps that
are drawn from Gaussian updates. The changes repeat every PERIOD layers.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from benchmarks.engine_cost import Moe
from patchswarm.daemon.client.delta import Delta
from patchswarm.protocol.codec.chunk import ChunkBuilder, CodecOptions
from patchswarm.protocol.codec.encode import events
from patchswarm.protocol.codec.format.record import MAX_RECORD_BYTES
from patchswarm.protocol.codec.hashing.element_sum import change_sums, element_sum
from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.wire.layout import BLOCK_BYTES, Layout, Role
from patchswarm.storage.verify import block_digest

from ..model import ordered, steps_between

PERIOD = 6
_PROJECTIONS = ("gate", "up", "down")


def write_zeros(folder: Path, moe: Moe) -> None:
    """Write an odd version as sparse files, one for each layer and one for the norm."""
    folder.mkdir(parents=True)
    shapes = (moe.inner, moe.hidden), (moe.inner, moe.hidden), (moe.hidden, moe.inner)
    for layer in range(moe.layers):
        tensors = {
            f"layers.{layer}.experts.{expert}.{projection}_proj.weight": shape
            for expert in range(moe.experts)
            for projection, shape in zip(_PROJECTIONS, shapes, strict=True)
        }
        _write_sparse(folder / f"model-{layer:05}.safetensors", tensors)
    _write_sparse(folder / "norm.safetensors", {"final_norm.weight": (moe.hidden,)})


def _write_sparse(path: Path, shapes: dict[str, tuple[int, int]] | dict[str, tuple[int]]) -> None:
    header, end = {}, 0
    for name, shape in shapes.items():
        start, end = end, end + 2 * int(np.prod(shape))
        header[name] = {"dtype": "BF16", "shape": shape, "data_offsets": (start, end)}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    with path.open("wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        file.truncate(file.tell() + end)


def zero_digests(folder: Path, layout: Layout) -> bytes:
    """Return the digest table of the files that `write_zeros` made, reading only the blocks with a header."""
    of_zeros = cache(lambda size: block_digest(np.zeros(size, np.uint8)))
    return b"".join(
        block_digest(np.fromfile(folder / layout.files[file].path, np.uint8, BLOCK_BYTES, offset=offset))
        if offset < layout.files[file].regions[0].size
        else of_zeros(size)
        for file, offset, size in layout.blocks()
    )


class Changes:
    """The elements in which even versions differ from odd ones: `share` of each expert's tensors."""

    def __init__(self, moe: Moe, layout: Layout, share: float, steps: NDArray[np.uint16]) -> None:
        """`steps` is the sample from which the size of each change is drawn."""
        random, self._elements = np.random.default_rng(0), moe.hidden * moe.inner
        self._regions = [each.region for each in layout.placed()]
        self._changing = [number for number, each in enumerate(self._regions) if each.name.startswith("layers.")]
        count, patterns = max(1, round(share * self._elements)), 3 * moe.experts * min(PERIOD, moe.layers)
        places = np.sort(random.integers(self._elements - count + 1, size=(patterns, count), dtype=np.uint32))
        self._places = places + np.arange(count, dtype=np.uint32)  # makes them distinct
        self._values = ordered(random.choice(steps, (patterns, count)))
        self.count = count * len(self._changing)

    def sums(self, version: int) -> NDArray[np.uint64]:
        """Return the true element sums of a version, by region."""
        of_zeros = cache(lambda size: element_sum(Kind.BF16, np.zeros(size, np.uint8)))
        sums = np.array([of_zeros(each.size) if each.role is Role.TENSOR else 0 for each in self._regions], np.uint64)
        if version % 2 == 0:
            whole, zeros = np.array([(0, 0, 2 * self._elements)]), np.zeros_like(self._values[0])
            moves = [
                change_sums(Kind.BF16, whole, places, zeros, values)[0]
                for places, values in zip(self._places, self._values, strict=True)
            ]
            sums[self._changing] += np.resize(np.array(moves, np.uint64), len(self._changing))
        return sums

    def chunks(self, version: int, codec: CodecOptions, job_bytes: int, chunk_bytes: int) -> Iterator[bytes]:
        """Yield the chunks of the step to a version. The encoder's own kernel writes them from the listed changes."""
        size_bytes, count = 2 * self._elements, self._places.shape[1]
        per_job = max(1, job_bytes // size_bytes)
        per_record = max(1, min(MAX_RECORD_BYTES // size_bytes, events.MANY_EVENTS // count))
        batch = events.Events.allocate(per_record, per_record * count)
        for job in range(0, len(self._changing), per_job):
            builder, end = ChunkBuilder(codec, chunk_bytes), min(job + per_job, len(self._changing))
            for first in range(job, end, per_record):
                self._fill(batch, range(first, min(first + per_record, end)), version)
                builder.finish_batch(batch)
                if batch.counts[events.LEFT]:
                    raise ValueError("the changes are too dense for sparse records")
            yield from (chunk.data for chunk in builder.take(flush=True))

    def check(self, delta: Delta) -> None:
        """Exit unless a relative delta holds exactly the changes of one step, and the true sums of both versions."""
        numbers = {self._regions[number].name: number for number in self._changing}
        if numbers.keys() != set(delta):
            raise SystemExit(f"the delta changes {len(delta)} tensors, but the step changed {len(numbers)}")
        steps = steps_between(*self._ends(self._values, delta.version))
        for index, name in enumerate(numbers):
            changed, pattern = delta[name], index % len(steps)
            if not (
                np.array_equal(changed.indices, self._places[pattern])
                and np.array_equal(changed.values, steps[pattern])
            ):
                raise SystemExit(f"the delta of {name} differs from the step")
        order = [numbers[name] for name in delta]
        for signed, version in (delta.columns.start_sums, delta.start), (delta.columns.end_sums, delta.version):
            if not np.array_equal(signed, self.sums(version)[order]):
                raise SystemExit(f"the delta has other sums than version {version}")

    def _fill(self, batch: events.Events, indices: range, version: int) -> None:
        """List the changes of some tensors as a comparison of their bytes would."""
        count = self._places.shape[1]
        for piece, index in enumerate(indices):
            pattern, first, end = index % len(self._places), piece * count, (piece + 1) * count
            batch.pieces[piece] = self._changing[index], Kind.BF16, 0, 2 * self._elements, 0, first, end
            batch.places[first:end] = self._places[pattern]
            batch.values[first:end, 0], batch.values[first:end, 1] = self._ends(self._values[pattern], version)
        batch.counts[events.PIECES], batch.counts[events.FOUND] = len(indices), len(indices) * count
        batch.elements[Kind.BF16] = len(indices) * self._elements

    @staticmethod
    def _ends(values: NDArray[np.uint16], version: int) -> tuple[NDArray[np.uint16], NDArray[np.uint16]]:
        """Return the old and the new values of the step to a version."""
        zeros = np.zeros_like(values)
        return (values, zeros) if version % 2 else (zeros, values)
