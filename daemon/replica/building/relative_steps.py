"""Make relative deltas from the stored patches alone, and say why a step gives none. Every call blocks.

Nothing here reads a slot, so nothing here can tell whether a patch gives the signed version. A delta therefore carries
the signed element sums of both its versions, and its reader checks them.
"""

from __future__ import annotations

import shutil
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final

import numpy as np
import structlog
from numpy.typing import NDArray

from ....protocol.bitmap import bits_of
from ....protocol.chain.snapshot_policy import size_of
from ....protocol.codec.decode.steps import NO_TENSOR, NeedsValuesError, decode_steps, index_steps
from ....protocol.dtypes import BITS
from ....protocol.errors import CodecError, ProtocolError
from ....protocol.wire.layout import Layout, Role
from ....protocol.wire.manifest import BlobRef, Opening, Route, Transition
from ....storage.cgroup import free_memory_bytes
from ....storage.chunk_store import ChunkStore
from ....storage.errors import LoadInFullError, NoSpaceError, StorageError
from ....storage.parallel import for_each
from ....storage.patch.delta_buffer import DeltaBuffer, DeltaMemory
from ....storage.patch.delta_file import storing
from ....storage.patch.relative_delta import RelativeDelta, StepLog
from ....storage.patch.tensor_delta import common_tensors, tensor_regions, tensors_of
from ...client.schemas import TensorSums
from .builder import DECODED_PER_PATCH_BYTE
from .patch_reader import Chunk, chunk_openers, chunk_readers, read_layout, read_sums

_log: Final = structlog.get_logger(__name__)

MEMORY: Final = Path("/dev/shm")  # noqa: S108 -- only for unlinked files

_MODEL_SHARE: Final = 16
"""By default, a delta may take this part of the model's size in memory. That holds a step of 1% and its merged form."""

_FREE_MEMORY_SHARE: Final = 2
_MIN_DISK_BYTES: Final = 64 << 20


@dataclass(slots=True)
class _Decoding:
    """The steps of a patch's chunks in the bitmap `decoded`."""

    attempt: bytes
    log: StepLog
    decoded: int = 0


class RelativeSteps:
    """Makes one stream's relative deltas, and decodes the next patch ahead of them. Thread-safe.

    A delta has about four times a patch's size. It is in memory if it fits there, and otherwise in an unlinked file.
    """

    def __init__(self, store: ChunkStore, threads: int) -> None:
        self._store = store
        self._threads = threads
        self._lock = threading.RLock()
        self._memory = DeltaMemory()
        self._begun: _Decoding | None = None
        self._refused = self._taken = self._sound = b""  # publish IDs: it failed, went to a delta, was decoded whole
        self.memory_bytes = 0
        """The memory for two deltas of each of the `streams` that have readers."""
        self.streams = 1
        self.grows_with_model = False
        """Whether a large model may exceed `memory_bytes`."""
        self._copy_bytes = 0  # of the last delta's file in MEMORY, which takes from the next delta's room
        self._step_bytes = 0  # of the last patch, as a guess for the next
        self._growth = 0.0  # its buffer's size over its own
        self._layouts: deque[Layout] = deque(maxlen=2)
        self._known_sums: deque[tuple[BlobRef, bytes]] = deque(maxlen=3)

    def layout_of(self, of: Opening | Transition) -> Layout:
        """Return a patch's layout. The last ones stay in memory, with the tables that were derived from them."""
        layout = read_layout(self._store, of)
        if layout not in tuple(self._layouts):
            self._layouts.append(layout)
        return layout

    def _sums(self, patch: Transition, layout: Layout) -> NDArray[np.uint64]:
        """The last ones stay in memory, because reading them decrypts the whole digest table."""
        ref = patch.parts[0].digests
        if (data := next((sums for known, sums in tuple(self._known_sums) if known == ref), None)) is None:
            self._known_sums.append((ref, data := read_sums(self._store, patch)))
        if len(data) != 8 * len(layout.derived(_regions)):
            raise LoadInFullError(f"version {patch.version} has no element sums, as with an older head")
        return np.frombuffer(data, "<u8")

    def sums(self, patch: Transition) -> TensorSums:
        """Return the signed sums of a patch's version."""
        layout = self.layout_of(patch)
        regions = tensor_regions(layout, layout)
        digits = self._sums(patch, layout)[regions].astype(">u8").tobytes().hex(" ", 8).split()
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
            return f"version {patch.version} did not arrive as a step"
        if parent_patch is None:
            return f"the patch to the version before {patch.version} is not stored"
        try:
            before, layout = self.layout_of(parent_patch), self.layout_of(patch)
            _check_tensors(before, layout, patch)
            self._sums(patch, layout)
            self._sums(parent_patch, before)
            if not self._is_decoded(patch):
                regions, chunks = layout.derived(_regions), chunk_readers(self._store, patch)
                with _explained(patch):
                    for_each(lambda read: index_steps(read(), regions), chunks, self._threads)
        except LoadInFullError as error:
            return str(error)
        return ""

    def _is_decoded(self, patch: Transition) -> bool:
        """Finish a decoding that has begun, so that no chunk is read twice. Return whether all of it is valid."""
        if patch.attempt in (getattr(self._begun, "attempt", None), self._taken):
            with self._lock, self._ahead(patch):
                if self._begun is not None and self._begun.attempt == patch.attempt:
                    self._complete(self._begun, patch)
        return patch.attempt == self._sound

    def lacks(self, attempt: bytes, here: int) -> int:
        """Return the chunks in the bitmap `here` that are worth decoding. This does not block."""
        if attempt in (self._refused, self._taken):
            return 0
        return here & ~begun.decoded if (begun := self._begun) and begun.attempt == attempt else here

    def decode(self, of: Opening | Transition, new: list[tuple[int, bytes]]) -> None:
        """Decode some (ordinal, name) chunks of the next delta's patch. If that fails, `make` will say why."""
        with self._lock, self._ahead(of):
            if not (wanted := self.lacks(of.attempt, bits_of(ordinal for ordinal, _ in new))):
                return
            if self._begun is None or self._begun.attempt != of.attempt:
                self._begun, layout = None, self.layout_of(of)
                fits = self._fits(layout, size_of(of) if isinstance(of, Transition) else self._step_bytes)
                buffer = self._buffer(layout, None if fits else self._store.root.parent)
                self._begun = _Decoding(of.attempt, StepLog(layout, buffer))
            self._add(self._begun.log, chunk_openers(self._store, of, (each for each in new if wanted >> each[0] & 1)))
            self._begun.decoded |= wanted

    @contextmanager
    def _ahead(self, of: Opening | Transition) -> Iterator[None]:
        try:
            yield
        except (StorageError, ProtocolError, OSError) as error:
            _log.debug("steps not staged", stream=of.stream, version=of.version, reason=str(error))
            self._begun, self._refused = None, of.attempt

    def make(
        self,
        start: Transition,
        route: Sequence[Transition],
        words: Mapping[str, str],
        check: Callable[[], None],
        folder: Path,
        end: Transition | None = None,
    ) -> RelativeDelta:
        """Return the finished delta along `route`, in memory or in `folder`. `start` leads to its source.

        A patch that leads to the version reached so far is undone. If the last one is, `end` leads to the result.

        `check` is called between steps, and may raise to end the work. Raises LoadInFullError with the cause,
        NoSpaceError, and what reading a patch raises.
        """
        with self._lock, storing(folder):
            self._copy_bytes = 0
            self._step_bytes = size_of(route[-1]) if route else self._step_bytes
            is_begun = self._begun is not None and [each.attempt for each in route] == [self._begun.attempt]
            delta, patch_bytes = None, sum(map(size_of, route))
            if is_begun or self._fits(self.layout_of(start), patch_bytes * min(len(route), 2)):  # chains are merged
                with suppress(NoSpaceError, OSError):
                    delta = self._make(start, route, words, check, None, end)
            if delta is None:
                self._memory = DeltaMemory()
                if self._begun is not None and self._begun.log.buffer.folder is None:
                    self._begun = None
                delta = self._make(start, route, words, check, folder, end)
            if len(route) == 1:
                self._growth = min(delta.buffer.used_bytes / max(patch_bytes, 1), 4 * DECODED_PER_PATCH_BYTE)
            return delta

    def release(self) -> None:
        """Free the memory that is kept for the next delta."""
        with self._lock:
            self._begun, self._memory = None, DeltaMemory()

    def write(
        self, delta: RelativeDelta, words: Mapping[str, str], check: Callable[[], None], folder: Path
    ) -> IO[bytes]:
        """Return a delta as an unlinked safetensors file, for a reader that cannot map it. Raises as `make` does."""
        with suppress(StorageError, OSError):  # a container's MEMORY may be very small
            if delta.size_bytes < min(self.memory_bytes // self.streams, shutil.disk_usage(MEMORY).free) // 4:
                self._copy_bytes = delta.size_bytes
                return delta.write(MEMORY, words, check)
        return delta.write(folder, words, check)

    def _most_bytes(self, layout: Layout) -> int:
        return max(self.memory_bytes // (2 * self.streams), self.grows_with_model * layout.size // _MODEL_SHARE)

    def _room_bytes(self, layout: Layout) -> int:
        free_bytes = (self._memory.reusable_bytes() + (free_memory_bytes() or 0)) // _FREE_MEMORY_SHARE
        return min(self._most_bytes(layout) - self._copy_bytes, free_bytes)

    def _fits(self, layout: Layout, patch_bytes: int) -> bool:
        return max(self._growth, DECODED_PER_PATCH_BYTE) * patch_bytes < self._room_bytes(layout)

    def _buffer(self, layout: Layout, folder: Path | None) -> DeltaBuffer:
        if folder is None:
            return self._memory.take(self._room_bytes(layout), self._most_bytes(layout))
        return DeltaBuffer.on_disk(folder, max(2 * layout.size, _MIN_DISK_BYTES))

    def _make(
        self,
        start: Transition,
        route: Sequence[Transition],
        words: Mapping[str, str],
        check: Callable[[], None],
        folder: Path | None,
        end: Transition | None,
    ) -> RelativeDelta:
        layout, logs, at, begun = self.layout_of(start), list[StepLog](), start.target, None
        end = end or (route[-1] if route else start)
        sums = [self._sums(each, self.layout_of(each)) for each in (start, end)]
        if route and route[0].source == at:
            self._taken = route[0].attempt
            if self._begun is not None and self._begun.attempt == self._taken:
                begun, self._begun = self._begun, None
        buffer = begun.log.buffer if begun else self._buffer(layout, folder)
        for patch in route:
            at = patch.source if (undone := patch.target == at) else patch.target
            decoding, begun = begun or _Decoding(patch.attempt, StepLog(self.layout_of(patch), buffer)), None
            _check_tensors(layout, decoding.log.layout, patch)
            with _explained(patch):
                self._complete(decoding, patch, check, undone=undone)
            logs.append(decoding.log)
        _check_tensors(layout, last := self.layout_of(end), end)
        delta = RelativeDelta(layout, buffer, logs, sums, self._threads, last)
        delta.finish(words, check)
        return delta

    def _complete(
        self, decoding: _Decoding, patch: Transition, check: Callable[[], None] = lambda: None, *, undone: bool = False
    ) -> None:
        self._add(decoding.log, chunk_readers(self._store, patch, decoding.decoded), check, undone=undone)
        decoding.decoded = sum((1 << part.count) - 1 << part.first for part in patch.parts)
        self._sound = patch.attempt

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


@contextmanager
def _explained(patch: Transition) -> Iterator[None]:
    """Turn what the decoder says about a patch into LoadInFullError."""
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
