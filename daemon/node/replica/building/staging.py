"""Decode the next patch before it is applied, so that an engine gets its delta without a pass over the model.

Decoding only reads the current slot, and only the elements that change. Each record's old and new values are checked
against its signed checksums, so damage elsewhere in the slot cannot reach the result. That does not hold for records
with several bands, whose positions depend on every old value: such a patch is not staged.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path

import numpy as np

from .....protocol.codec.decode.batches import decode_chunk
from .....protocol.errors import BaseMismatchError
from .....protocol.wire.layout import match_regions
from .....protocol.wire.manifest import Opening, Transition
from .....storage.chunk_store import ChunkStore
from .....storage.errors import StorageError
from .....storage.parallel import for_each
from .....storage.patch.logged_delta import needs_slot
from .....storage.patch.renumbering import Renumbered
from .....storage.patch.spans import Numbers
from .....storage.patch.tensor_delta import tensor_regions
from .....storage.slots.change_log import ChangeLog, Changes, budget_bytes
from .....storage.slots.doubts import IN_WEIGHTS
from .....storage.slots.manager import Slot, StreamSlots
from .decode_ahead import Arrived, DecodeAhead
from .patch_reader import Chunk, read_layout

_Log = tuple[ChangeLog, Numbers | None]
"""A log, and each region's number in the slot if the patch leads to another layout."""


class Staging:
    """Decodes one patch at a time into a change log. Calls block, and run one at a time."""

    def __init__(self, slots: StreamSlots, store: ChunkStore, folder: Path, threads: int) -> None:
        self.ahead = DecodeAhead[_Log](store)
        self._slots = slots
        self._store = store
        self._folder = folder
        self._threads = threads

    def decode(self, of: Opening | Transition, source: Slot, new: Arrived | None) -> None:
        """Call `DecodeAhead.add` for a patch that starts from `source`."""
        self.ahead.add(of, new, partial(self._begin, source), partial(self._decode, source, of.version))

    def complete(self, patch: Transition, source: Slot) -> Changes | None:
        """Decode the remaining chunks of a signed patch. Returns None if it cannot be staged."""
        self.decode(patch, source, None)
        with suppress(OSError):
            if taken := self.ahead.take(patch.attempt):
                log, _ = taken
                log.finish()
                log.target = patch
                return Changes(source, patch.target, (log,))
        return None

    def _begin(self, source: Slot, of: Opening | Transition) -> _Log:
        if self._slots.doubts.covering((of.epoch, of.version)):
            raise StorageError("the patch leads to a version whose bytes are in doubt")
        if needs_slot(source.layout):
            raise StorageError("the model has packed tensors")
        layout = read_layout(self._store, of)
        tensor_regions(source.layout, layout)  # raises if there can be no delta
        partners = None if layout == source.layout else np.array(match_regions(source.layout, layout), np.int64)
        return ChangeLog(layout, self._folder, budget_bytes(layout)), partners

    def _decode(self, source: Slot, version: int, begun: _Log, chunks: Iterable[Chunk]) -> None:
        log, partners = begun

        def add(read: Chunk) -> None:
            for batch in decode_chunk(read(), files if partners is None else Renumbered(files, partners)):
                if batch.scanned:
                    raise StorageError("the patch has several bands")
                if not log.append(batch):
                    raise StorageError("the patch has more changes than the change log can hold")

        try:
            with self._slots.hold(source) as files:
                for_each(add, chunks, self._threads)
        except BaseException as error:
            log.close()
            if isinstance(error, BaseMismatchError):  # the patch may still succeed, in the standby slot
                self._slots.auditor.suspect(source, f"it does not fit the patch to version {version}", IN_WEIGHTS)
            raise
