"""Make relative deltas from the stored patches alone, and say why a step gives none. Every call blocks.

Nothing here reads a slot, so nothing here can tell whether a patch gives the signed version. A delta therefore carries
the signed element sums of both its versions, and its reader checks them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import IO, Final

import numpy as np
import structlog
from numpy.typing import NDArray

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
from ....storage.patch.tensor_delta import common_tensors
from ....storage.slots.change_log import MIN_BUDGET_BYTES, ChangeLog
from ...client.schemas import TensorSums
from .patch_reader import chunk_readers, read_layout, read_sums
from .staging import Decoding, LogFullError, NotStagedError

_log: Final = structlog.get_logger(__name__)


def step_problem(store: ChunkStore, patch: Transition, parent_patch: Transition | None) -> str:
    """Return why a complete patch gives no relative delta, or "". `parent_patch` is any that leads to its source.

    Raises ChunkMissingError, ChunkCorruptError or SealError if the patch cannot be read.
    """
    if patch.kind is not Route.STEP:
        return f"version {patch.version} did not arrive as a step"
    if parent_patch is None:
        return f"the patch to the version before {patch.version} is not stored"
    try:
        _check_layouts(parent_patch, [patch])
        layout = read_layout(store, patch)
        for each in patch, parent_patch:
            _sums(store, each, layout)
        with _explained(patch):
            for read in chunk_readers(store, patch):
                index_steps(read(), layout.derived(_regions))
    except LoadInFullError as error:
        return str(error)
    return ""


class RelativeSteps:
    """Makes one stream's relative deltas, and decodes the next patch while it arrives. One call at a time.

    A log is kept only until its delta is written, since that is cached and the chunks can be decoded again.
    """

    def __init__(self, store: ChunkStore, threads: int) -> None:
        self._store = store
        self._threads = threads
        self._begun: Decoding | None = None
        self._refused = b""
        self._layout: tuple[list[bytes], Layout] | None = None

    def layout_of(self, of: Opening | Transition) -> Layout:
        """Return a patch's layout. Equal ones are one object, so that the tables derived from it are made once."""
        known = self._layout
        if known is None or known[0] != _roots(of):
            known = self._layout = _roots(of), read_layout(self._store, of)
        return known[1]

    def sums(self, patch: Transition) -> TensorSums:
        """Return the signed sums of a patch's version. This may run during another call."""
        layout = self.layout_of(patch)
        digits = _sums(self._store, patch, layout).astype(">u8").tobytes().hex(" ", 8).split()
        tensors, kinds = common_tensors(layout, layout), layout.derived(_regions)[:, 0].tolist()
        bits = ((tensor, BITS[kinds[tensor.old]]) for tensor in tensors)
        return TensorSums(
            stream=patch.stream,
            epoch=patch.epoch,
            version=patch.version,
            manifest=patch.target.hex(),
            sums={tensor.name: digits[tensor.old] for tensor in tensors},
            element_bits={tensor.name: size for tensor, size in bits if size != 8 * tensor.width},
        )

    def lacks(self, attempt: bytes, here: int) -> int:
        """Return the chunks in the bitmap `here` that are not decoded yet; none for a patch that failed to decode."""
        begun = self._begun
        return 0 if attempt == self._refused else here & ~begun.decoded if begun and begun.attempt == attempt else here

    def decode(self, of: Opening | Transition, new: list[tuple[int, bytes]]) -> None:
        """Decode the (ordinal, name) chunks of an incomplete patch. If that fails, `write` will say why."""
        try:
            decoding = self._take(of, self._store.root.parent, 0)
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
        """Return the delta along `route` as an unlinked file in `folder`. `start` leads to the route's source.

        `check` is called between steps, and may raise to end the work. Raises LoadInFullError with the cause,
        NoSpaceError, and what reading a patch raises.
        """
        _check_layouts(start, route)
        layout, logs = self.layout_of(start), list[ChangeLog]()
        sums = [_sums(self._store, each, layout) for each in (start, route[-1] if route else start)]

        def decode(contents: memoryview) -> Iterator[Batch]:
            check()
            return decode_steps(contents, layout.derived(_regions))

        with storing(folder):
            for patch in route:
                used_bytes = sum(log.size_bytes for log in logs)
                decoding = self._take(patch, folder, used_bytes)
                with _explained(patch):
                    try:
                        logs.append(decoding.complete(patch, decode))
                    except LogFullError:
                        if used_bytes + decoding.log.size_bytes > _budget_bytes(layout):
                            raise
                        raise NoSpaceError(f"the changes need over a quarter of the free space in {folder}") from None
        return RelativeDelta(layout, logs, sums, self._threads).write(folder, words, check)

    def _take(self, of: Opening | Transition, folder: Path, used_bytes: int) -> Decoding:
        """Hand over a patch's decoding, or begin it."""
        begun = self._begun
        if begun is not None and begun.attempt == of.attempt:
            self._begun = None
            return begun
        layout = self.layout_of(of)
        log = ChangeLog(layout, folder, _budget_bytes(layout) - used_bytes)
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


def _roots(of: Opening | Transition) -> list[bytes]:
    return [part.layout.root for part in of.parts]


def _check_layouts(start: Transition, route: Sequence[Transition]) -> None:
    for patch in route:
        if _roots(patch) != _roots(start):
            raise LoadInFullError(f"version {patch.version} has a new layout: other files, tensors or tensor order")


def _sums(store: ChunkStore, patch: Transition, layout: Layout) -> NDArray[np.uint64]:
    data = read_sums(store, patch)
    if len(data) != 8 * len(layout.derived(_regions)):
        raise LoadInFullError(f"version {patch.version} has no element sums, as with an older head")
    return np.frombuffer(data, "<u8")


def _regions(layout: Layout) -> NDArray[np.int64]:
    regions = (region for file in layout.files for region in file.regions)
    rows = [(each.kind if each.role is Role.TENSOR else NO_TENSOR, each.size) for each in regions]
    return np.array(rows, np.int64).reshape(-1, 2)
