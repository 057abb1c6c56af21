"""Make relative deltas from the stored patches alone, and say why a patch gives none. Every call blocks.

Nothing here reads a slot, so nothing here can tell whether a patch gives the signed version. A delta therefore carries
the signed element sums of both its versions, and its reader checks them.
"""

from __future__ import annotations

import shutil
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import lru_cache, partial
from pathlib import Path
from typing import IO, Final

import numpy as np
from numpy.typing import NDArray

from .....protocol.chain.snapshot_policy import size_of
from .....protocol.codec.decode.steps import NO_TENSOR, NeedsValuesError, decode_steps, index_steps
from .....protocol.dtypes import BITS
from .....protocol.errors import CodecError
from .....protocol.wire.layout import Layout, Role
from .....protocol.wire.manifest import Opening, Route, Transition
from .....storage.cgroup import free_memory_bytes
from .....storage.chunk_store import ChunkStore
from .....storage.errors import LoadInFullError, NoSpaceError, StorageError
from .....storage.parallel import for_each
from .....storage.patch.delta_buffer import DeltaBuffer, DeltaMemory
from .....storage.patch.delta_file import storing
from .....storage.patch.relative_delta import RelativeDelta, StepLog
from .....storage.patch.tensor_delta import common_tensors, tensor_regions, tensors_of
from ....ipc.schemas import TensorSums
from .builder import DECODED_PER_PATCH_BYTE
from .decode_ahead import Arrived, DecodeAhead
from .patch_reader import Chunk, chunk_readers, read_layout, read_sums

MEMORY: Final = Path("/dev/shm")  # noqa: S108 -- only for unlinked files

_MODEL_SHARE: Final = 16
"""By default, a delta may take this part of the model's size in memory. That holds a step of 1% and its merged form."""

_FREE_MEMORY_SHARE: Final = 2
_CACHED_PATCHES: Final = 3
_MIN_DISK_BYTES: Final = 64 << 20


@dataclass(frozen=True)
class DeltaBudget:
    """A node's memory for relative deltas. It holds two for each of the `streams` that have readers."""

    limit_bytes: int = 0
    grows_with_model: bool = False
    """Whether a large model may exceed the limit."""
    streams: set[str] = field(default_factory=set)

    @property
    def share_bytes(self) -> int:
        """One stream's share of the budget."""
        return self.limit_bytes // (len(self.streams) or 1)


class RelativeSteps:
    """Makes one stream's relative deltas, and decodes the next patch ahead of them. Thread-safe.

    A delta has about four times a patch's size. It is in memory if it fits there, and otherwise in an unlinked file.
    """

    def __init__(self, store: ChunkStore, threads: int) -> None:
        self._store = store
        self._threads = threads
        self._lock = threading.RLock()
        self._memory = DeltaMemory()
        self.budget = DeltaBudget()
        self.ahead = DecodeAhead[StepLog](store)
        self._sound = b""  # the publish ID of the last patch that was decoded whole
        self._copy_bytes = 0  # of the last delta's file in MEMORY, which takes from the next delta's room
        self._step_bytes = 0  # of a decoded patch in the last delta, as a guess for the next
        self.layout_of = lru_cache(_CACHED_PATCHES)(partial(read_layout, store))
        """Returns a patch's layout. The last ones stay in memory, with the tables that were derived from them."""
        self._read_sums = lru_cache(_CACHED_PATCHES)(partial(read_sums, store))  # it decrypts the whole digest table

    def _sums(self, patch: Transition) -> NDArray[np.uint64]:
        data, layout = self._read_sums(patch), self.layout_of(patch)
        if len(data) != 8 * len(layout.derived(_regions)):
            raise LoadInFullError(
                f"version {patch.version} has no element sums, probably because its head runs an older release"
            )
        return np.frombuffer(data, "<u8")

    def sums(self, patch: Transition) -> TensorSums:
        """Return the signed sums of a patch's version."""
        layout = self.layout_of(patch)
        regions = tensor_regions(layout, layout)
        digits = self._sums(patch)[regions].astype(">u8").tobytes().hex(" ", 8).split()
        tensors = common_tensors(tensors_of(layout), tensors_of(layout))
        kinds = layout.derived(_regions)[regions, 0].tolist()
        bits = ((tensor, BITS[kinds[tensor.old]]) for tensor in tensors)
        return TensorSums(
            stream=patch.stream,
            epoch=patch.epoch,
            version=patch.version,
            manifest=patch.target.hex(),
            sums={tensor.name: digits[tensor.old] for tensor in tensors},
            element_bits={tensor.name: size for tensor, size in bits if size != 8 * tensor.width},
        )

    def problem(self, patch: Transition, parent_patch: Transition | None) -> str:
        """Return why a complete patch gives no relative delta, or "". `parent_patch` leads to its source.

        Raises ChunkMissingError, ChunkCorruptError or SealError if the patch cannot be read.
        """
        if patch.kind is not Route.STEP:
            return f"version {patch.version} did not arrive as an incremental patch"
        if parent_patch is None:
            return f"the patch to the version before {patch.version} is not stored"
        try:
            before, layout = self.layout_of(parent_patch), self.layout_of(patch)
            _check_tensors(before, layout, patch)
            self._sums(patch)
            self._sums(parent_patch)
            if not self._is_decoded(patch):
                regions, chunks = layout.derived(_regions), chunk_readers(self._store, patch)
                with _explained(patch):
                    for_each(lambda read: index_steps(read(), regions), chunks, self._threads)
        except LoadInFullError as error:
            return str(error)
        return ""

    def _is_decoded(self, patch: Transition) -> bool:
        """Finish a decoding that has begun, so that no chunk is read twice. Return whether all of it is valid."""
        if self.ahead.has_begun(patch.attempt) or patch.attempt == self.ahead.ended:
            with self._lock:  # waits for a delta that has taken the patch
                return self._complete(patch) or patch.attempt == self._sound
        return patch.attempt == self._sound

    def decode(self, of: Opening | Transition, new: Arrived) -> None:
        """Call `DecodeAhead.add` for the next delta's patch."""
        with self._lock:
            self.ahead.add(of, new, self._begin, self._add)

    def _begin(self, of: Opening | Transition) -> StepLog:
        layout = self.layout_of(of)
        return StepLog(layout, self._buffer(layout, None if self._fits(layout, [of]) else self._store.root.parent))

    def make(
        self,
        start: Transition,
        route: Sequence[Transition],
        end: Transition,
        words: Mapping[str, str],
        check: Callable[[], None],
        folder: Path,
    ) -> RelativeDelta:
        """Return the finished delta along `route`, in memory or in `folder`. `start` and `end` lead to its two ends.

        A patch that leads to the version reached so far is undone. `check` is called between patches, and may raise to
        end the work. Raises LoadInFullError with the cause, NoSpaceError, and what reading a patch raises.
        """

        def make_in(place: Path | None) -> RelativeDelta:
            first = None
            if route and route[0].source == start.target:
                self._complete(route[0], check)
                first = self.ahead.take(route[0].attempt)
            buffer = first.buffer if first else self._buffer(layout, place)
            logs, at = list[StepLog](), start.target
            for patch in route:
                at = patch.source if (undone := patch.target == at) else patch.target
                logs.append(first if first and not logs else StepLog(self.layout_of(patch), buffer))
                _check_tensors(layout, logs[-1].layout, patch)
                if logs[-1] is not first:
                    with _explained(patch):
                        self._add(logs[-1], chunk_readers(self._store, patch), check, undone=undone)
                self._sound = patch.attempt
            _check_tensors(layout, last := self.layout_of(end), end)
            delta = RelativeDelta(layout, buffer, logs, sums, self._threads, last)
            delta.finish(words, check)
            self._step_bytes = buffer.used_bytes // (len(route) * _copies(route)) if route else self._step_bytes
            return delta

        with self._lock, storing(folder):
            self._copy_bytes = 0
            layout, sums = self.layout_of(start), [self._sums(start), self._sums(end)]
            if (len(route) == 1 and self._complete(route[0], check)) or self._fits(layout, route):
                with suppress(NoSpaceError, OSError):
                    return make_in(None)
            self._memory.clear()
            if self.ahead.begun and self.ahead.begun.log.buffer.folder is None:
                self.ahead.begun = None
            return make_in(folder)

    def _complete(self, patch: Transition, check: Callable[[], None] = lambda: None) -> bool:
        """Decode the rest of a patch that was begun ahead. Return whether `ahead` has all of it."""
        if self.ahead.has_begun(patch.attempt):
            self.ahead.add(patch, None, self._begin, partial(self._add, check=check))
            check()  # `add` hides what it raised
        return self.ahead.has_begun(patch.attempt)

    def release(self) -> None:
        """Free the memory that is kept for the next delta."""
        with self._lock:
            self.ahead.begun = None
            self._memory.clear()

    def write(
        self, delta: RelativeDelta, words: Mapping[str, str], check: Callable[[], None], folder: Path
    ) -> IO[bytes]:
        """Return a delta as an unlinked safetensors file, for a reader that cannot map it. Raises as `make` does."""
        with suppress(StorageError, OSError):  # a container's MEMORY may be very small
            if delta.size_bytes < min(self.budget.share_bytes, shutil.disk_usage(MEMORY).free) // 4:
                self._copy_bytes = delta.size_bytes
                return delta.write(MEMORY, words, check)
        return delta.write(folder, words, check)

    def _most_bytes(self, layout: Layout) -> int:
        return max(self.budget.share_bytes // 2, self.budget.grows_with_model * layout.size // _MODEL_SHARE)

    def _room_bytes(self, layout: Layout) -> int:
        free_bytes = (self._memory.reusable_bytes() + (free_memory_bytes() or 0)) // _FREE_MEMORY_SHARE
        return min(self._most_bytes(layout) - self._copy_bytes, free_bytes)

    def _fits(self, layout: Layout, route: Sequence[Opening | Transition]) -> bool:
        return sum(map(self._expected_bytes, route)) * _copies(route) < self._room_bytes(layout)

    def _expected_bytes(self, of: Opening | Transition) -> int:
        """Estimate a patch's decoded size from the last patch's, within the range that its own size allows."""
        if isinstance(of, Opening):
            return self._step_bytes
        usual_bytes = DECODED_PER_PATCH_BYTE * size_of(of)
        return min(max(self._step_bytes, usual_bytes), 4 * usual_bytes)

    def _buffer(self, layout: Layout, folder: Path | None) -> DeltaBuffer:
        if folder is None:
            return self._memory.take(self._room_bytes(layout), self._most_bytes(layout))
        return DeltaBuffer.on_disk(folder, max(2 * layout.size, _MIN_DISK_BYTES))

    def _add(
        self, log: StepLog, chunks: Iterable[Chunk], check: Callable[[], None] = lambda: None, *, undone: bool = False
    ) -> None:
        regions = log.layout.derived(_regions)

        def add(read: Chunk) -> None:
            check()
            for batch in decode_steps(read(), regions, log.buffer.allocate):
                if undone:
                    np.negative(batch.new, out=batch.new)
                log.append(batch)

        for_each(add, chunks, self._threads)


def _copies(route: Sequence[object]) -> int:
    """Return how often a buffer holds each change. The patches of a chain are merged behind their logs."""
    return min(len(route), 2)


@contextmanager
def _explained(patch: Transition) -> Iterator[None]:
    """Convert the decoder's errors to LoadInFullError."""
    try:
        yield
    except NeedsValuesError as error:
        raise LoadInFullError(f"the patch to version {patch.version} {error}") from None
    except CodecError as error:
        raise LoadInFullError(f"the patch to version {patch.version} is malformed ({error})") from None


def _check_tensors(before: Layout, layout: Layout, patch: Transition) -> None:
    try:
        if layout != before:
            tensor_regions(before, layout)
    except LoadInFullError as error:
        raise LoadInFullError(f"version {patch.version} has a new layout: {error}") from None


def _regions(layout: Layout) -> NDArray[np.int64]:
    regions = [region for file in layout.files for region in file.regions]
    kinds = [each.kind if each.role is Role.TENSOR else NO_TENSOR for each in regions]
    return np.array([kinds, [each.size for each in regions]], np.int64).T.copy()
