"""Make relative deltas from the stored patches alone, and say why a step gives none. Every call blocks.

Nothing here reads a slot, so nothing here can tell whether a patch gives the signed version. A delta therefore carries
the signed element sums of both its versions, and its reader checks them.
"""

from __future__ import annotations

import os
import shutil
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import IO, Final

import numpy as np
import structlog
from numpy.typing import NDArray

from ....protocol.chain.snapshot_policy import size_of
from ....protocol.codec.decode.batches import Batch
from ....protocol.codec.decode.steps import NO_TENSOR, NeedsValuesError, decode_steps, index_steps
from ....protocol.dtypes import BITS
from ....protocol.errors import CodecError, ProtocolError
from ....protocol.wire.layout import Layout, Role
from ....protocol.wire.manifest import Opening, Route, Transition
from ....storage.chunk_store import ChunkStore
from ....storage.errors import LoadInFullError, NoSpaceError, StorageError
from ....storage.patch.delta_file import storing
from ....storage.patch.logged_delta import RelativeDelta
from ....storage.patch.tensor_delta import common_tensors, tensor_regions, tensors_of
from ....storage.slots.change_log import MIN_BUDGET_BYTES, ChangeLog
from ...client.schemas import TensorSums
from .builder import DECODED_PER_PATCH_BYTE
from .patch_reader import chunk_readers, read_layout, read_sums
from .staging import Decoding, LogFullError, NotStagedError

_log: Final = structlog.get_logger(__name__)

MEMORY: Final = Path("/dev/shm")  # noqa: S108 -- only for unlinked files


class RelativeSteps:
    """Makes one stream's relative deltas, and decodes the next patch while it arrives. One call at a time.

    A log is kept only until its delta is written, since that is cached and the chunks can be decoded again.
    Together they have about eight times a patch's size, so they stay off the disk if they fit `memory_bytes`.
    """

    def __init__(self, store: ChunkStore, threads: int) -> None:
        self._store = store
        self._threads = threads
        self._begun: Decoding | None = None
        self._refused = b""
        self.memory_bytes = 0
        self._step_bytes = 0  # of the last patch, as a guess for the next
        self._layouts: deque[Layout] = deque(maxlen=2)

    def layout_of(self, of: Opening | Transition) -> Layout:
        """Return a patch's layout. The last ones stay in memory, with the tables that were derived from them."""
        layout = read_layout(self._store, of)
        if layout not in tuple(self._layouts):
            self._layouts.append(layout)
        return layout

    def sums(self, patch: Transition) -> TensorSums:
        """Return the signed sums of a patch's version. This may run during another call."""
        layout = self.layout_of(patch)
        regions = tensor_regions(layout, layout)
        digits = _sums(self._store, patch, layout)[regions].astype(">u8").tobytes().hex(" ", 8).split()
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
            _sums(self._store, patch, layout)
            _sums(self._store, parent_patch, before)
            with _explained(patch):
                for read in chunk_readers(self._store, patch):
                    index_steps(read(), layout.derived(_regions))
        except LoadInFullError as error:
            return str(error)
        return ""

    def lacks(self, attempt: bytes, here: int) -> int:
        """Return the chunks in the bitmap `here` that are not decoded yet; none for a patch that failed to decode."""
        begun = self._begun
        return 0 if attempt == self._refused else here & ~begun.decoded if begun and begun.attempt == attempt else here

    def decode(self, of: Opening | Transition, new: list[tuple[int, bytes]]) -> None:
        """Decode the (ordinal, name) chunks of an incomplete patch. If that fails, `write` will say why."""
        try:
            decoding = self._take(of, MEMORY if self._fits(self._step_bytes) else self._store.root.parent, 0)
            decoding.add(of, new, partial(decode_steps, regions=decoding.log.layout.derived(_regions)))
            self._begun = decoding
        except (StorageError, ProtocolError, OSError) as error:
            _log.debug("steps not staged", stream=of.stream, version=of.version, reason=str(error))
            self._refused = of.attempt

    def write(
        self,
        start: Transition,
        route: Sequence[Transition],
        words: Mapping[str, str],
        check: Callable[[], None],
        folder: Path,
    ) -> IO[bytes]:
        """Return the delta along `route` as an unlinked file in memory or in `folder`. `start` leads to its source.

        A patch that leads to the version reached so far is undone, which must not be the last one.

        `check` is called between steps, and may raise to end the work. Raises LoadInFullError with the cause,
        NoSpaceError, and what reading a patch raises.
        """
        self._step_bytes = size_of(route[-1]) if route else self._step_bytes
        if self._fits(sum(map(size_of, route))):
            with suppress(NoSpaceError):
                return self._write(start, route, words, check, MEMORY)
        return self._write(start, route, words, check, folder)

    def _fits(self, patch_bytes: int) -> bool:
        return DECODED_PER_PATCH_BYTE * patch_bytes < self._room_bytes()

    def _room_bytes(self) -> int:
        """Return the memory for the logs, and again for their delta. A container's MEMORY may be very small."""
        return min(self.memory_bytes // 2, shutil.disk_usage(MEMORY).free // 4) if os.access(MEMORY, os.W_OK) else 0

    def _write(
        self,
        start: Transition,
        route: Sequence[Transition],
        words: Mapping[str, str],
        check: Callable[[], None],
        folder: Path,
    ) -> IO[bytes]:
        layout, logs = self.layout_of(start), list[ChangeLog]()
        sums = [_sums(self._store, each, self.layout_of(each)) for each in (start, route[-1] if route else start)]

        def decode(own: Layout, undone: bool, contents: memoryview) -> Iterator[Batch]:
            check()
            for batch in decode_steps(contents, own.derived(_regions)):
                yield replace(batch, new=-batch.new) if undone else batch

        with storing(folder):
            at = start.target
            for patch in route:
                if undone := patch.target == at:
                    self._begun = None  # it was decoded forwards
                at = patch.source if undone else patch.target
                used_bytes = sum(log.size_bytes for log in logs)
                decoding = self._take(patch, folder, used_bytes)
                _check_tensors(layout, decoding.log.layout, patch)
                with _explained(patch):
                    try:
                        logs.append(decoding.complete(patch, partial(decode, decoding.log.layout, undone)))
                    except LogFullError:
                        if used_bytes + decoding.log.size_bytes > _budget_bytes(layout):
                            raise
                        raise NoSpaceError(f"the changes need over a quarter of the free space in {folder}") from None
        if folder is MEMORY and sum(log.listed_bytes() for log in logs) > self.memory_bytes // 2:
            raise NoSpaceError("the delta exceeds the memory limit")  # a patch's size gives only an estimate
        return RelativeDelta(layout, logs, sums, self._threads).write(folder, words, check)

    def _take(self, of: Opening | Transition, folder: Path, used_bytes: int) -> Decoding:
        """Hand over a patch's decoding, or begin it."""
        begun = self._begun
        if begun is not None and begun.attempt == of.attempt:
            self._begun = None
            return begun
        layout = self.layout_of(of)
        limit_bytes = min(_budget_bytes(layout), self.memory_bytes // 2) if folder is MEMORY else _budget_bytes(layout)
        log = ChangeLog(layout, folder, limit_bytes - used_bytes)
        return Decoding(of.attempt, log, self._store, self._threads)


@contextmanager
def _explained(patch: Transition) -> Iterator[None]:
    """Turn what the decoder says about a patch into LoadInFullError."""
    try:
        yield
    except (NeedsValuesError, NotStagedError) as error:
        raise LoadInFullError(f"the patch to version {patch.version} {error}") from None
    except CodecError as error:
        raise LoadInFullError(f"the patch to version {patch.version} is malformed ({error})") from None


def _budget_bytes(layout: Layout) -> int:
    """Return how large a chain's logs may be: as large as the model."""
    return max(layout.size, MIN_BUDGET_BYTES)


def _check_tensors(before: Layout, layout: Layout, patch: Transition) -> None:
    try:
        if layout != before:
            tensor_regions(before, layout)
    except LoadInFullError as error:
        raise LoadInFullError(f"version {patch.version} has a new layout: {error}") from None


def _sums(store: ChunkStore, patch: Transition, layout: Layout) -> NDArray[np.uint64]:
    data = read_sums(store, patch)
    if len(data) != 8 * len(layout.derived(_regions)):
        raise LoadInFullError(f"version {patch.version} has no element sums, as with an older head")
    return np.frombuffer(data, "<u8")


def _regions(layout: Layout) -> NDArray[np.int64]:
    regions = [region for file in layout.files for region in file.regions]
    kinds = [each.kind if each.role is Role.TENSOR else NO_TENSOR for each in regions]
    return np.array([kinds, [each.size for each in regions]], np.int64).T
