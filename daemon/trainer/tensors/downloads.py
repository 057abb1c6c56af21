"""Copy many tensors from a device to the host in few transfers.

Each transfer makes the host wait for the device, which costs more than the bytes of a small tensor do. Parts are
therefore packed into one buffer on the device. Two pinned buffers take turns, so that one is being filled while the
other is delivered. A large part that is bound for a `Ring` skips all these buffers.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable
from typing import Any, Final

from .ring import ring_of

_DIRECT_BYTES: Final = 64 * 1024
"""A part of at least this size gets a transfer of its own."""

Sink = Callable[[int, memoryview], None]
"""A callback that receives an offset and the bytes for it. The bytes are valid only during the call."""

_Delivery = tuple[Sink, int, int, int]
"""A sink, the offset to pass to it, and the range of the buffer that holds its bytes."""
_Arrival = tuple[Any, Any, list[_Delivery]]
"""A pending copy: the event that marks its end, its pinned buffer, and the deliveries from that buffer."""


class Downloads:
    """A queue of copies from a device to the host. Sinks receive their bytes in order. Not thread-safe."""

    def __init__(self, buffer_bytes: int) -> None:
        self._buffer_bytes = buffer_bytes
        self._pinned: list[Any] | None = None
        self._queue: tuple[Any, Any] | None = None
        """The device and the stream that fill `_packed`."""
        self._packed: Any = None
        self._deliveries: list[_Delivery] = []
        self._arriving: _Arrival | None = None
        self._direct: dict[tuple[Any, int], memoryview] = {}
        """For each stream and ring, the target of a pending copy. The reference keeps the ring mapped."""

    def add_into(self, part: Any, out: memoryview) -> None:
        """Like `add`, for bytes that fill `out`. Until `flush` or `discard`, the device may be writing there."""
        torch, device = sys.modules["torch"], part.device
        ring = ring_of(out) if device.type == "cuda" else None
        if ring is not None and ring.register(device) and len(out) >= _DIRECT_BYTES and ring.reaches(device, out):
            self._direct[torch.cuda.current_stream(device), id(ring)] = out
            torch.frombuffer(out, dtype=torch.uint8).copy_(part, non_blocking=True)
        else:
            self.add(part, sink_of(out), 0)

    def add(self, part: Any, sink: Sink, offset: int) -> None:
        """Queue a flat uint8 tensor. It may be overwritten as soon as this returns."""
        torch = sys.modules["torch"]
        queue = part.device, torch.cuda.current_stream(part.device) if part.device.type == "cuda" else None
        if queue != self._queue:
            self._flush_packed()
            with torch.inference_mode(False):  # the next part may come outside inference mode
                self._queue, self._packed = queue, torch.empty(self._buffer_bytes, dtype=torch.uint8, device=queue[0])
        done, size = 0, part.numel()
        while done < size:
            first = self._deliveries[-1][3] if self._deliveries else 0
            count = min(size - done, self._buffer_bytes - first)
            self._packed[first : first + count].copy_(part if count == size else part[done : done + count])
            self._deliveries.append((sink, offset + done, first, first + count))
            done += count
            if first + count == self._buffer_bytes:
                self._send()

    def flush(self) -> None:
        """Complete all queued copies, and free the buffer on the device."""
        self._flush_packed()
        self._wait_for_direct()

    def start(self) -> Callable[[], None] | None:
        """Begin the queued copies, and return the function that completes them, or None if none is left.

        They get a pinned buffer of their own, so any number can be under way. Torch reuses it once that function is
        dropped.
        """
        self._receive()
        self._wait_for_direct()
        if self._deliveries and self._queue and self._queue[1] is not None and self._pinned != []:
            size = self._deliveries[-1][3]
            if pinned := pin(size, 1):
                arrival = self._copy(pinned[0])
                return lambda: _complete(arrival)
        self.flush()
        return None

    def discard(self) -> None:
        """Drop the queued copies without calling their sinks."""
        arriving, self._arriving, self._deliveries = self._arriving, None, []
        self._queue = self._packed = None
        self._wait_for_direct()
        if arriving is not None:
            arriving[0].synchronize()  # the next copy into its buffer may be on another stream

    def _flush_packed(self) -> None:
        if self._deliveries:
            self._send()
        self._receive()
        self._queue = self._packed = None

    def _wait_for_direct(self) -> None:
        for stream, _ in self._direct:
            stream.synchronize()
        self._direct.clear()

    def _send(self) -> None:
        torch = sys.modules["torch"]
        assert self._queue is not None
        stream = self._queue[1]
        if stream is not None and self._pinned is None:
            self._pinned = pin(self._buffer_bytes, 2)
        if stream is None or not self._pinned:
            deliveries, self._deliveries = self._deliveries, []
            with contextlib.nullcontext() if stream is None else torch.cuda.stream(stream):
                _deliver(self._packed[: deliveries[-1][3]].cpu(), deliveries)
            return
        self._pinned.reverse()
        arrival = self._copy(self._pinned[0])
        try:
            self._receive()
        finally:
            self._arriving = arrival

    def _copy(self, pinned: Any) -> _Arrival:
        torch = sys.modules["torch"]
        assert self._queue is not None
        deliveries, self._deliveries = self._deliveries, []
        size, stream = deliveries[-1][3], self._queue[1]
        with torch.cuda.stream(stream):
            buffer = pinned[:size].copy_(self._packed[:size], non_blocking=True)
        copied = torch.cuda.Event()
        copied.record(stream)
        return copied, buffer, deliveries

    def _receive(self) -> None:
        arriving, self._arriving = self._arriving, None
        if arriving is not None:
            _complete(arriving)


def sink_of(out: memoryview) -> Sink:
    """Return a sink that fills a buffer."""

    def put(at: int, piece: memoryview) -> None:
        out[at : at + len(piece)] = piece

    return put


def pin(size_bytes: int, count: int) -> list[Any]:
    """Return `count` pinned uint8 tensors, or none if the memory cannot be locked."""
    torch = sys.modules["torch"]
    try:
        with torch.inference_mode(False):  # a later publish outside it could not write to an inference tensor
            return [torch.empty(size_bytes, dtype=torch.uint8, device="cpu", pin_memory=True) for _ in range(count)]
    except RuntimeError:  # little memory may be locked here: pageable copies are slower, not wrong
        return []


def _complete(arrival: _Arrival) -> None:
    arrival[0].synchronize()
    _deliver(*arrival[1:])


def _deliver(buffer: Any, deliveries: list[_Delivery]) -> None:
    data = memoryview(buffer.numpy())
    for sink, offset, first, end in deliveries:
        sink(offset, data[first:end])
