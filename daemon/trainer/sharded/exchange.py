"""Carry out a rank's schedule: read its boxes, swap them with other ranks, and yield the pieces that it supplies.

Boxes are cast and quantized where they are, so they travel in the checkpoint's dtype. If a boundary between two boxes
cuts a quantized block, the ranks swap only their largest magnitudes and rounding errors in that block. Quantized boxes
reach host memory in batches, a little before they are needed.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate, chain, pairwise
from math import prod
from operator import add
from typing import TYPE_CHECKING, Any, Final, TypeVar

import numpy as np
from numpy.typing import NDArray

from ....protocol.dtypes import FLOAT_BYTES, TORCH
from ....protocol.sharding.records import padded
from ...errors import BadInputError
from ...runtime.progress import note_progress
from ..tensors.arrays import Cast, Raw, Reader, Spec
from ..tensors.boxes import Box, boxes_of_run, flat_index
from ..tensors.description import Export
from ..transport.ranges import Scattered
from .assignment import Piece
from .group import PeerFailedError, RankGroup
from .parts import INPUT, Parts, cut_from
from .quantized_cuts import QuantizedCuts
from .schedule import Cut, RankInventory, Schedule, Task

if TYPE_CHECKING:
    from ..quantization.basis import Sample
    from ..quantization.quantizer import Quantizer

T = TypeVar("T")
_Bytes = NDArray[np.uint8]

_SAMPLE_ELEMENTS: Final = 16
_BYTES: Final = Spec("U8", (), 1, 1)
_STATUS_BYTES: Final = 8
"""The size of the status that begins each message. A nonzero status means that the sender failed: ignore the rest."""
_APART_BYTES: Final = 1024 * 1024
"""A value of at least this size is sent to another node separately, which avoids a copy into the message."""


class Buffer:
    """A reusable host buffer, which saves the page faults of allocating fresh memory."""

    def __init__(self) -> None:
        self._memory: _Bytes = np.empty(0, np.uint8)

    def take(self, size: int) -> _Bytes:
        """Return `size` bytes, which are valid until the next call."""
        if size > len(self._memory):
            self._memory = np.empty(size, np.uint8)
        return self._memory[:size]


def inventory_of(export: Export, parts: Parts) -> RankInventory:
    """Return this rank's tensors, boxes and conversions for the leader's planning. The samples are left empty."""
    return RankInventory(
        export.specs,
        {name: spec for name, spec in parts.specs.items() if name not in export.specs},
        {name: list(boxes) for name, boxes in parts.boxes.items() if boxes},
        {tuple(group.outputs): tuple(name + INPUT for name in group.inputs) for group in parts.conversions.values()},
        parts.is_sharded,
        on_device=any(not getattr(each, "is_cpu", True) for boxes in parts.boxes.values() for each in boxes.values()),
        dropped=export.dropped,
        reference=export.quantization.reference if export.quantization else b"",
    )


def samples_of(parts: Parts, reader: Reader) -> dict[Cut, bytes]:
    """Return a few bytes of each box of a matrix, to tell replicas from different tensors that share a name.

    Vectors are not sampled, because running statistics may differ between replicas.
    """
    found: dict[Cut, _Bytes] = {}
    with reader.batch():
        for name in parts.plain:
            spec = parts.specs[name]
            for box, local in parts.boxes[name].items() if len(spec.shape) >= 2 else ():
                row = local[-1].flatten() if name in parts.weights else local[(-1,) * (local.ndim - 1)]
                last = row[-_SAMPLE_ELEMENTS:]
                out = found[Cut(name, box)] = np.empty(last.shape[0] * spec.width_bytes, np.uint8)
                _read(reader, name, last, spec, out)
    return {cut: found[cut].tobytes() for cut in sorted(found)}


class Exchange:
    """One rank's side of one publish. All ranks must make the same calls, each inside a phase of `group`."""

    def __init__(self, group: RankGroup, schedule: Schedule, export: Export, parts: Parts, reader: Reader) -> None:
        self._group = group
        self._schedule = schedule
        self._parts = parts
        self._reader = reader
        self._quantization: Quantizer | None = export.quantization
        self._values = {
            cut: cut_from(parts.boxes[cut.name], cut.box) for cut in schedule.reads if cut.name in parts.boxes
        }
        self._quantized_names: Container[str] = ()
        self._quantized: Iterator[tuple[Cut, Any]] = iter(())
        """The quantized cuts with their bytes, in the order in which this rank reads them."""
        self._outbox, self._inbox, self._slab, self._download = Buffer(), Buffer(), Buffer(), Buffer()
        self._failure: Exception | None = None
        self._rounds: Iterator[tuple[Sequence[Task], dict[Cut, _Bytes]]] = iter(())

    @property
    def pieces(self) -> list[Piece]:
        """The pieces that this rank supplies, in order."""
        tasks = (task for each in self._schedule.rounds for task in each.tasks)
        return [piece for task in tasks for piece in task.pieces]

    def read_served(self) -> list[str]:
        """Read the parts of the served checkpoint that this rank needs. Return the names of unreadable tensors.

        It reads the scales of all its boxes, because a later plan may give it other cuts when the files are gone.
        """
        quantizer, parts, unread = self._quantization, self._parts, []
        assert quantizer is not None
        tasks = (task for each in self._schedule.rounds for task in each.tasks if task.converts)
        outputs = (name for task in tasks for name in parts.sources[task.pieces[0].name].outputs)
        whole = [quantizer.kept_scales(name) if name in quantizer.source.specs else name for name in outputs]
        for key, name in parts.weights.items():
            note_progress()
            try:
                for box in parts.boxes[key]:
                    quantizer.served_scales(name, quantizer.weights[name].unpacked(box))
            except BadInputError:
                whole.append(quantizer.kept_scales(name))
        for name in filter(None, whole):
            note_progress()
            try:
                quantizer.served.tensor(name)
            except BadInputError:
                unread.append(name)
        return unread

    def global_exponents(self) -> NDArray[np.int16]:
        """Return `Quantizer.exponents_for` this rank's cuts, and for the outputs of the conversions that it makes."""
        assert self._quantization is not None
        exponents_for = self._quantization.exponents_for
        return self._inspect(lambda parts: exponents_for((name, value) for name, value, _ in parts))

    def basis_sample(self) -> Sample:
        """Return the `BasisCheck.sample` of the same tensors."""
        assert self._quantization is not None
        assert self._quantization.basis is not None
        return self._inspect(partial(self._quantization.basis.sample, self._quantization.source))

    def _inspect(self, look: Callable[[Iterator[tuple[str, Any, Box | None]]], T]) -> T:
        """Call `look` with an iterator over the unquantized cuts and their boxes, then whole conversion outputs."""
        names, rounds = self._parts.weights, self._swap_rounds(only_conversions=True)
        quantizer = self._quantization
        assert quantizer is not None

        def parts() -> Iterator[tuple[str, Any, Box | None]]:
            for cut, value in self._values.items():
                note_progress()
                if name := names.get(cut.name):
                    yield name, value.flatten(1), quantizer.weights[name].unpacked(cut.box)
                else:
                    yield cut.name, value, cut.box
            for tasks, received in rounds:
                self._raise_failure()
                for task in (each for each in tasks if each.converts and each.needs):
                    note_progress()
                    outputs = self._parts.sources[task.pieces[0].name].convert(self._inputs(task, received))
                    yield from ((name, value, None) for name, value in outputs)

        with self._noting_failure():
            result = look(parts())
        for _ in rounds:
            pass
        self._raise_failure()
        return result

    def fit(self, exponents: Mapping[int, int]) -> None:
        """Quantize with the global scales on which all ranks have agreed."""
        assert self._quantization is not None
        self._quantization.fit(exponents)
        for name in self._parts.weights.values() if exponents else ():
            for key, tensor in self._quantization.small_tensors(name).items():
                if (cut := Cut(key, Box.whole(tensor.shape or (1,)))) in self._values:
                    self._values[cut] = tensor.reshape(cut.box.shape)

    def copy_into(self, buffer: Buffer, *, quantize: bool) -> None:
        """Copy every cut that this rank's schedule reads to host memory. The trainer may then change its tensors."""
        if quantize:
            self._start_quantizing(self._schedule.reads)
            self._raise_failure()
        specs = self._schedule.specs if quantize else self._parts.specs
        cuts = list(dict.fromkeys(self._schedule.reads) if quantize else self._values)
        shapes = [cut.box.shape if quantize else self._values[cut].shape for cut in cuts]
        sizes = [prod(shape) * specs[cut.name].width_bytes for cut, shape in zip(cuts, shapes, strict=True)]
        outs = _values_in(buffer.take(_message_bytes(sizes)), sizes)
        quantized = self._quantized_names
        plain_bytes = sum(size for cut, size in zip(cuts, sizes, strict=True) if cut.name not in quantized)
        reader = self._reader.in_bulk(plain_bytes)
        with reader.batch():
            for cut, out in zip(cuts, outs, strict=True):
                _read(reader, cut.name, self._value(cut), specs[cut.name], out)
        self._values = {
            cut: Raw("U8", out.shape, out) if cut.name in quantized else _tensor(out, specs[cut.name], shape)
            for cut, out, shape in zip(cuts, outs, shapes, strict=True)
        }
        if quantize:
            self._quantization, self._quantized_names, self._quantized = None, (), iter(())

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Run the exchange, for a `with` block that calls `sources` or `tensors`.

        If the block fails or stops early, the remaining rounds still run, so that no other rank hangs.
        """
        self._failure, self._rounds = None, self._swap_rounds()
        self._start_quantizing(self._reads_in_order())
        with self._noting_failure():
            yield
        for _ in self._rounds:
            pass
        self._quantized = iter(())
        self._raise_failure()

    def sources(self) -> Iterator[tuple[Piece, Any, int]]:
        """Yield `pieces`, possibly split, each with a tensor and offset 0. A tensor is valid until the next yield."""
        for task, received in self._tasks():
            if task.converts:
                yield from ((piece, tensor, 0) for piece, tensor in self._made(task, received))
                continue
            (name, offset, _), ((cut, sources),) = task.pieces[0], task.needs.items()
            if not self._is_in_place(task):
                yield task.pieces[0], self._scattered(cut, sources, received), 0
                continue
            for _, box in sources:
                size = box.elements * self._schedule.specs[name].width_bytes
                yield Piece(name, offset, size), self._value(Cut(name, box)), 0
                offset += size

    def tensors(self) -> Iterator[tuple[str, Any]]:
        """Yield each whole tensor with its name, on the rank that gathers the model. It is valid until the next one."""
        for task, received in self._tasks():
            yield from ((piece.name, tensor) for piece, tensor in self._made(task, received))

    # -- making pieces ----------------------------------------------------------------------------------------

    def _tasks(self) -> Iterator[tuple[Task, dict[Cut, _Bytes]]]:
        for tasks, received in self._rounds:
            self._raise_failure()
            for task in tasks:
                note_progress()
                yield task, received

    def _is_in_place(self, task: Task) -> bool:
        """Return whether a slab consists of whole rows that this rank holds."""
        ((cut, sources),) = task.needs.items()
        return all(rank == self._group.rank and box.shape[1:] == cut.box.shape[1:] for rank, box in sources)

    def _made(self, task: Task, received: Mapping[Cut, _Bytes]) -> Iterator[tuple[Piece, Any]]:
        specs = self._schedule.specs
        if not task.converts:
            ((cut, sources),) = task.needs.items()
            data = self._joined(cut, sources, received, self._slab)
            yield task.pieces[0], Raw(specs[cut.name].dtype, cut.box.shape, data)
            return
        outputs = self._parts.conversions[task.pieces[0].name].convert(self._inputs(task, received))
        yield from zip(task.pieces, (tensor for _, tensor in outputs), strict=True)

    def _inputs(self, task: Task, received: Mapping[Cut, _Bytes]) -> dict[str, Any]:
        """Return the whole inputs of a conversion."""
        specs, group, inputs = self._schedule.specs, self._parts.conversions[task.pieces[0].name], {}
        is_here = all(sources == [(self._group.rank, cut.box)] for cut, sources in task.needs.items())
        for (name, live), (cut, sources) in zip(group.inputs.items(), task.needs.items(), strict=True):
            if is_here:
                inputs[name] = self._values[cut].reshape(live.shape)
            else:
                inputs[name] = _tensor(self._joined(cut, sources, received, Buffer()), specs[cut.name], live.shape)
        return inputs

    def _joined(
        self, cut: Cut, sources: Sequence[tuple[int, Box]], received: Mapping[Cut, _Bytes], buffer: Buffer
    ) -> _Bytes:
        data = buffer.take(cut.box.elements * self._schedule.specs[cut.name].width_bytes)
        self._scattered(cut, sources, received).fill(0, data.data)
        return data

    def _scattered(self, cut: Cut, sources: Sequence[tuple[int, Box]], received: Mapping[Cut, _Bytes]) -> Scattered:
        """Copy the parts of a cut to host memory. The result is valid until the next call."""
        spec, own = self._schedule.specs[cut.name], self._group.rank
        parts = {box: received[Cut(cut.name, box)] for rank, box in sources if rank != own}
        cuts = [Cut(cut.name, box) for rank, box in sources if rank == own]
        sizes = _sizes(cuts, self._schedule.specs)
        for part, out in zip(cuts, _values_in(self._download.take(_message_bytes(sizes)), sizes), strict=True):
            if (data := _host_bytes(value := self._value(part), spec)) is None:
                _read(self._reader, cut.name, value, spec, data := out)
            parts[part.box] = data
        self._reader.flush()
        arrays = {box: parts[box].view(f"i{spec.width_bytes}").reshape(box.shape) for box in sorted(parts)}
        return Scattered(partial(_join, cut.box, arrays, spec.width_bytes))

    def _value(self, cut: Cut) -> Any:
        """Return this rank's slice of a tensor, quantized if the plan says so."""
        if cut.name not in self._quantized_names:
            return self._values[cut]
        return next(value for each, value in self._quantized if each == cut)  # tasks may have been skipped

    def _reads_in_order(self) -> Iterator[Cut]:
        """Yield the cuts that the rounds pass to `_value`."""
        for each in self._schedule.rounds:
            yield from chain.from_iterable(each.sends.values())
            for cut, sources in chain.from_iterable(task.needs.items() for task in each.tasks):
                yield from (Cut(cut.name, box) for rank, box in sources if rank == self._group.rank)

    # -- talking to other ranks -------------------------------------------------------------------------------

    def _swap_rounds(self, *, only_conversions: bool = False) -> Iterator[tuple[Sequence[Task], dict[Cut, _Bytes]]]:
        """Run each round's transfers, then yield its tasks and the cuts that were received for them."""
        specs = self._schedule.specs
        for each in self._schedule.rounds:
            outgoing, incoming = (
                _of_conversions(side) if only_conversions else side for side in (each.sends, each.receives)
            )
            sends, receives = (
                {rank: _sizes(cuts, specs) for rank, cuts in side.items()} for side in (outgoing, incoming)
            )
            values = ((cut.name, self._value(cut), specs[cut.name]) for cuts in outgoing.values() for cut in cuts)
            received = self._swap(sends, receives, values)
            pairs = (pair for rank, cuts in incoming.items() for pair in zip(cuts, received[rank], strict=True))
            yield each.tasks, dict(pairs)
            self._group.release()

    def _start_quantizing(self, reads: Iterable[Cut]) -> None:
        """Swap the peaks of the blocks that span two cuts, and prepare to quantize these cuts in turn."""
        if self._quantization is None:
            return
        own = self._group.rank
        cuts = QuantizedCuts(self._quantization, self._parts.weights, self._values, self._schedule.borders)
        with self._noting_failure():
            cuts.find_peaks()
        sizes = {rank: _merged(each) for rank, each in cuts.sizes.items() if rank != own}

        def values() -> Iterator[tuple[str, Raw, Spec]]:
            for rank, each in sizes.items():
                for data in _values_in(cuts.message(rank).view(np.uint8), each, first=0):
                    yield "", Raw("U8", data.shape, data), _BYTES

        received = self._swap(sizes, sizes, values())
        if self._failure is None:
            with self._noting_failure():
                for rank, pieces in received.items():
                    padding = (np.zeros(padded(len(each)) - len(each), np.uint8) for each in pieces)
                    message = np.concatenate([*chain.from_iterable(zip(pieces, padding, strict=True))])
                    cuts.merge(rank, message.view(np.float32))
                cuts.merge_own(own)
        self._group.release()
        self._quantized_names = cuts.names
        self._quantized = cuts.in_order([cut for cut in reads if cut.name in cuts.names])

    def _swap(
        self,
        sends: Mapping[int, Sequence[int]],
        receives: Mapping[int, Sequence[int]],
        values: Iterable[tuple[str, Any, Spec]],
    ) -> dict[int, list[_Bytes]]:
        """Send `values`, and return the received values by rank. `sends` and `receives` have their sizes, by rank.

        A rank that has failed still takes part, so that the others learn of it and reach the end of the phase.
        The caller must `release` the received values.
        """
        if not sends and not receives:
            return {}
        size, peers = sum(map(_message_bytes, sends.values())), {*sends, *receives}
        shared = self._group.outbox(peers & self._schedule.neighbours, size)
        outgoing = _messages(self._outbox.take(size) if shared is None else shared, sends)
        incoming = _messages(self._inbox.take(sum(map(_message_bytes, receives.values()))), receives)
        outs = {rank: _values_in(outgoing[rank], sizes) for rank, sizes in sends.items()}
        remote = peers - self._schedule.neighbours if self._group.waits_together else set()  # 0.4.0 needs one transfer
        if self._failure is None and sends:
            with self._noting_failure(), self._reader.batch():
                places = ((rank, at) for rank, own in outs.items() for at in range(len(own)))
                for (name, value, spec), (rank, at) in zip(values, places, strict=True):
                    is_apart = rank in remote and sends[rank][at] >= _APART_BYTES
                    if is_apart and (data := _host_bytes(value, spec)) is not None:
                        outs[rank][at] = data
                    else:
                        _read(self._reader, name, value, spec, outs[rank][at])
                self._reader.flush()
        for message in outgoing.values():
            message[:_STATUS_BYTES] = self._failure is not None
        sending = {rank: _transfers(each, outs[rank]) if rank in remote else each for rank, each in outgoing.items()}
        arriving = {
            rank: _transfers(each, _values_in(each, receives[rank])) if rank in remote else each
            for rank, each in incoming.items()
        }
        with self._noting_failure():
            self._group.swap(sending, arriving)
            incoming |= {rank: each for rank, each in arriving.items() if not isinstance(each, list)}
            if failed := [rank for rank, message in incoming.items() if message[0]]:
                raise PeerFailedError(f"nothing was published: rank {failed[0]} failed while exchanging shards")
        return {rank: _values_in(incoming[rank], sizes) for rank, sizes in receives.items()}

    @contextlib.contextmanager
    def _noting_failure(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # raised once no other rank waits for this one
            self._failure = self._failure or error

    def _raise_failure(self) -> None:
        if self._failure is not None:
            raise self._failure


def _of_conversions(transfers: Mapping[int, list[Cut]]) -> dict[int, list[Cut]]:
    return {rank: own for rank, cuts in transfers.items() if (own := [cut for cut in cuts if cut.name.endswith(INPUT)])}


def _sizes(cuts: Iterable[Cut], specs: Mapping[str, Spec]) -> list[int]:
    return [box.elements * specs[name].width_bytes for name, box in cuts]


def _merged(sizes: Iterable[int]) -> list[int]:
    """Merge the sizes of small consecutive values. The message and its transfers stay the same."""
    merged: list[int] = []
    for size in sizes:
        if merged and padded(merged[-1]) + size < _APART_BYTES:
            merged[-1] = padded(merged[-1]) + size
        else:
            merged.append(size)
    return merged


def _message_bytes(sizes: Sequence[int]) -> int:
    return _STATUS_BYTES + sum(map(padded, sizes))


def _messages(memory: _Bytes, sizes: Mapping[int, Sequence[int]]) -> dict[int, _Bytes]:
    """Lay out one message per rank, for values of these sizes."""
    bounds = pairwise(accumulate(map(_message_bytes, sizes.values()), initial=0))
    return {rank: memory[start:end] for rank, (start, end) in zip(sizes, bounds, strict=True)}


def _values_in(message: _Bytes, sizes: Sequence[int], first: int = _STATUS_BYTES) -> list[_Bytes]:
    starts = accumulate(map(padded, sizes), initial=first)
    return [message[start : start + size] for start, size in zip(starts, sizes, strict=False)]


def _transfers(message: _Bytes, values: Sequence[_Bytes]) -> _Bytes | list[_Bytes]:
    """Split a message into transfers, so that each large value is sent from its own buffer in `values`."""
    pieces: list[_Bytes] = []
    done, start = 0, _STATUS_BYTES
    for value in values:
        end = start + padded(len(value))
        if len(value) >= _APART_BYTES:
            pieces += message[done:start], value
            done = end
        start = end
    return list(filter(len, [*pieces, message[done:]])) if pieces else message


def _join(whole: Box, parts: Mapping[Box, NDArray[Any]], width_bytes: int, offset: int, out: memoryview) -> None:
    """Fill `out` with the bytes of a box from `offset`. The parts tile that box, and are sorted."""
    elements, first = np.frombuffer(out, f"i{width_bytes}"), offset // width_bytes
    rows = whole.shape[0]
    are_columns = len(parts) > 1 and all(
        each.ndim == 2 and len(each) == rows and each[0].nbytes % 2 == 0 for each in parts.values()
    )
    for run in boxes_of_run(whole.shape, first, first + len(elements)):
        joined = elements[flat_index(run.start, whole.shape) - first :][: run.elements].reshape(run.shape)
        if are_columns and len(joined) > 1:
            # For floats, torch writes row after row, which takes a fifth less time than part after part.
            torch, arrays = sys.modules["torch"], (each[run.start[0] : run.stop[0]] for each in parts.values())
            target, *columns = (torch.from_numpy(each.view("i2")).view(torch.bfloat16) for each in (joined, *arrays))
            torch.cat(columns, 1, out=target)
            continue
        wanted = Box.at(list(map(add, whole.start, run.start)), run.shape)
        for box, part in parts.items():
            if common := box.overlap(wanted):
                joined[common.within(wanted)] = part[common.within(box)]


def _host_bytes(tensor: Any, spec: Spec) -> _Bytes | None:
    """Return the memory of a tensor on the host, if that holds exactly its bytes in the dtype of `spec`."""
    if isinstance(tensor, Raw):
        return np.frombuffer(tensor.data, np.uint8)
    if not getattr(tensor, "is_cpu", False) or not tensor.is_contiguous() or tensor.is_conj() or tensor.is_neg():
        return None
    torch = sys.modules["torch"]
    if tensor.dtype != getattr(torch, TORCH[spec.dtype]):
        return None
    data: _Bytes = tensor.detach().as_strided((tensor.numel(),), (1,)).view(torch.uint8).numpy()
    return data


def _read(reader: Reader, name: str, tensor: Any, spec: Spec, out: _Bytes) -> None:
    """Fill `out` with a tensor's bytes in the dtype of `spec`. Inside `reader.batch`, flush before reading it."""
    note_progress()
    if isinstance(tensor, Raw):
        out[:] = np.frombuffer(tensor.data, np.uint8)
    elif not _copied_on_host(tensor, spec, out.view(f"i{spec.width_bytes}").reshape(tensor.shape)):
        reader.read_into(name, tensor, Cast(spec.dtype if spec.dtype in FLOAT_BYTES else None), out.data)


def _copied_on_host(tensor: Any, spec: Spec, out: NDArray[Any]) -> bool:
    """Cast a float tensor into `out` in one pass. Return False instead if it is on a device or may overflow."""
    torch = sys.modules["torch"]
    if not getattr(tensor, "is_cpu", False) or spec.dtype not in FLOAT_BYTES:
        return False
    if spec.dtype == "F16" and tensor.dtype != torch.float16:
        return False
    torch.from_numpy(out).view(getattr(torch, TORCH[spec.dtype])).copy_(tensor)
    return True


def _tensor(data: _Bytes, spec: Spec, shape: Sequence[int]) -> Any:
    """Return a torch tensor that shares the memory of `data`."""
    torch = sys.modules["torch"]
    elements = torch.from_numpy(data.view(f"i{spec.width_bytes}"))
    return elements.view(getattr(torch, TORCH[spec.dtype])).reshape(shape)
