"""Publish one process's tensors without staging them: the daemon asks for byte ranges as it encodes.

Each of the daemon's threads reads consecutive blocks. While it encodes one, the next is on its way from the device,
unless the device copies straight into the shared memory: each thread has only one buffer there.
"""

from __future__ import annotations

import contextlib
import itertools
from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

import numpy as np

from ....protocol.sharding.records import BATCH_BYTES
from ....protocol.wire.layout import BLOCK_BYTES, Role
from ....protocol.wire.manifest import Format
from ...ipc.messages import Done, Progress, Publish
from ...ipc.schemas import PublishProgress, PublishResult
from ..tensors.arrays import Raw, Reader
from ..tensors.description import Export
from ..tensors.ring import ring_of
from ..tensors.shard import Shards
from .channel import Channel
from .checkpoint import plan_checkpoint
from .ranges import copy_range

_IDLE_BYTES: Final = 256 * 1024 * 1024
_MAX_AHEAD: Final = 32
"""The most blocks that are copied before the daemon asks for them. Each holds pinned memory."""


def _whole(tensor: Any) -> Any:
    """Unwrap a DTensor or join shards, all of which this process holds."""
    if isinstance(tensor, Shards):
        return tensor.full_tensor()
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


def _needs_joining(tensor: Any) -> bool:
    return isinstance(tensor, Shards) and len(tensor.parts) > 1


class _Outputs:
    """Provides the checkpoint's tensors in any order, converting them when they are first needed.

    A group that needs converting is kept while one of its outputs is partly read, which bounds such groups by the
    daemon's threads. Others are kept up to _IDLE_BYTES. A large group moves to host memory. A small one stays on its
    device, so that it shares a transfer with its neighbours.
    """

    def __init__(self, export: Export, reader: Reader) -> None:
        self._reader = reader
        self._export = export
        self._group_of = {name: number for number, group in enumerate(export.groups) for name in group.outputs}
        self._converted: dict[int, dict[str, Any]] = {}
        self._unread: dict[str, int] = {}

    def take(self, name: str, size: int) -> Any:
        """Return a named tensor. The caller is about to read `size` bytes of it."""
        number = self._group_of[name]
        group = self._export.groups[number]
        if group.views is not None and not any(_needs_joining(each) for each in group.inputs.values()):
            return group.views[name].of(_whole(*group.inputs.values()))
        if number not in self._converted:
            self._evict()
            if (own_bytes := self._size_bytes(number)) <= BATCH_BYTES:
                self._convert_small(number, own_bytes)
            else:
                outputs = self._export.outputs([group], _whole)
                self._converted[number] = {key: self._on_host(key, tensor) for key, tensor in outputs}
                self._reader.flush()
        if (left := self._unread.pop(name, self._export.specs[name].size_bytes) - size) > 0:
            self._unread[name] = left
        return self._converted[number][name]

    def _size_bytes(self, number: int) -> int:
        return sum(self._export.specs[key].size_bytes for key in self._export.groups[number].outputs)

    def _convert_small(self, first: int, size_bytes: int) -> None:
        """Convert a small group. A quantized one shares its launches with the next ones, up to BATCH_BYTES."""
        groups, numbers = self._export.groups, [first]
        for number in range(first + 1, len(groups)) if groups[first].source else ():
            if number in self._converted or (size_bytes := size_bytes + self._size_bytes(number)) > BATCH_BYTES:
                break
            numbers += [number] if groups[number].source else []
        outputs = dict(self._export.outputs([groups[each] for each in numbers], _whole))
        self._converted |= {each: {key: outputs[key] for key in groups[each].outputs} for each in numbers}

    def _on_host(self, name: str, tensor: Any) -> Any:
        """Return a tensor or its bytes in host memory, which are complete when the reader has been flushed."""
        if getattr(tensor, "is_cpu", True):  # torch never frees pinned memory, and a group may be of any size
            return tensor.clone() if hasattr(tensor, "is_pinned") and tensor.is_pinned() else tensor
        spec = self._export.specs[name]
        data = np.empty(spec.size_bytes, np.uint8)
        copy_range(self._reader, name, tensor, spec, 0, data.data)
        return Raw(spec.dtype, spec.shape, data)

    def _evict(self) -> None:
        busy, kept = {self._group_of[name] for name in self._unread}, 0
        for number in [each for each in reversed(self._converted) if each not in busy]:
            kept += sum(map(_cost, self._converted[number].values()))
            if kept > _IDLE_BYTES:
                del self._converted[number]


def _cost(tensor: Any) -> int:
    """Return the bytes that a kept tensor counts as. A device's memory is scarcer than the host's."""
    return int(tensor.nbytes * (1 if getattr(tensor, "is_cpu", True) else 8))


@dataclass(slots=True)
class _Block:
    """A file range that is being copied to `out`. `out` is unknown until the daemon asks for the range."""

    out: memoryview | None = None
    is_direct: bool = False
    """Whether a device may write to `out`."""
    early: list[tuple[int, bytes]] = field(default_factory=list)
    """The pieces that arrived before `out` was known, such as a header, with their offsets."""

    def put(self, at: int, data: bytes | memoryview) -> None:
        if self.out is None:
            self.early.append((at, bytes(data)))
        else:
            self.out[at : at + len(data)] = data

    def window(self, at: int, size: int) -> memoryview | _Window:
        return self.out[at : at + size] if self.is_direct and self.out is not None else _Window(self, at, size)

    def send_to(self, out: memoryview) -> None:
        self.out = out
        for piece in self.early:
            self.put(*piece)


@dataclass(frozen=True, slots=True)
class _Window:
    """The part of a block that one tensor fills."""

    block: _Block
    at: int
    size: int

    def __len__(self) -> int:
        return self.size

    def __setitem__(self, where: slice, data: memoryview, /) -> None:
        self.block.put(self.at + (where.start or 0), data)


class DirectCheckpoint:
    """The files of an export, readable at any offset. The tensors must not change while it is in use."""

    def __init__(self, export: Export, reader: Reader, shard_bytes: int) -> None:
        planned = plan_checkpoint(export, export.specs, shard_bytes)
        self.layout = planned.layout
        self._size_bytes = self.layout.size
        self._specs = export.specs
        self._reader = reader
        self._outputs = _Outputs(export, reader)
        self._contents = {**export.side_files, **planned.generated}
        self._ends = [list(itertools.accumulate(each.size for each in file.regions)) for file in self.layout.files]
        self._ahead: dict[tuple[int, int, int], tuple[_Block, Callable[[], None] | None]] = {}
        """The prefetched blocks by file, offset and size, each with the function that completes it."""
        self._begun: set[tuple[int, int]] = set()
        """The start positions of this pass's reads. One thread's run of blocks ends where another's began."""

    def read_into(self, number: int, offset: int, out: memoryview) -> None:
        """Fill `out` with bytes of the layout's file `number`."""
        ring = ring_of(out)
        if ahead := self._ahead.pop((number, offset, len(out)), None):
            block, complete = ahead
            block.send_to(out)
        else:
            if (number, offset) in self._begun:  # the daemon makes another pass
                self._begun = {key[:2] for key in self._ahead}
            is_direct = ring is None or self._size_bytes >= len(ring)  # a small model does not repay locking the ring
            complete = self._begin(number, offset, len(out), _Block(out, is_direct))
        if complete is not None:
            if ring is None or not ring.takes_downloads:
                self._read_ahead(number, offset + len(out))
            complete()

    def _read_ahead(self, number: int, offset: int) -> None:
        size = min(BLOCK_BYTES, self._ends[number][-1] - offset)
        is_block = size > 0 and offset % BLOCK_BYTES == 0
        if is_block and (number, offset) not in self._begun and len(self._ahead) < _MAX_AHEAD:
            block = _Block()
            self._ahead[number, offset, size] = block, self._begin(number, offset, size, block)

    def _begin(self, number: int, start: int, size_bytes: int, block: _Block) -> Callable[[], None] | None:
        """Start to fill a block. Return the function that waits for the device, or None if the block is complete."""
        file, ends, offset, end = self.layout.files[number], self._ends[number], start, start + size_bytes
        self._begun.add((number, start))
        with self._reader.batch():
            while offset < end:
                index = bisect_right(ends, offset)
                region, size = file.regions[index], min(end, ends[index]) - offset
                if region.role is Role.TENSOR:
                    tensor, within = self._outputs.take(region.name, size), offset - (ends[index] - region.size)
                    window = block.window(offset - start, size)
                    copy_range(self._reader, region.name, tensor, self._specs[region.name], within, window)
                else:
                    block.put(offset - start, self._contents[file.path][offset : offset + size])
                offset += size
            return self._reader.start()

    def publish(
        self,
        channel: Channel,
        *,
        label: str,
        version: int | None,
        base: bool,
        progress: Callable[[PublishProgress], None] | None,
        engine_settings: str | None = None,
        format: Format | None = None,
    ) -> PublishResult:
        """Answer the daemon's reads until it has committed the version. Raises what `Client.publish` raises."""
        request = Publish(self.layout.encode(), label, version, base, engine_settings, format)
        with contextlib.closing(channel.serve(request, self.read_into)) as messages:
            while True:
                match next(messages):
                    case Progress(done) if progress is not None:
                        progress(done)
                    case Done(result):
                        return result
