"""Encrypt and store a trainer node's chunks as they are encoded, and tell the head, which lists them for the hosts."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from typing import Final

from ....protocol.sharding.records import Grant, Mode, Numbering
from ....protocol.wire.encryption import INDEX_ENTRY, ChunkSealer
from ....protocol.wire.manifest import PAGE_ENTRIES, BlobRef, Opening, OpeningPart
from ....protocol.wire.messages import NewChunks
from ...runtime.threads import hand_over
from ..publish.context import PublishContext
from ..publish.index_pages import FIRST_DELAY_S, LAST_DELAY_S

_MOST_PAGES: Final = 64
"""The most pages that leave at once, so that a backlog does not overflow the connection's queue."""


def sealer_of(grant: Grant, attempt: bytes, source: bytes, key: bytes) -> ChunkSealer:
    """Return what encrypts a node's chunks of one patch."""
    part = OpeningPart(grant.nodes[0], key, 0, BlobRef(grant.layout, 0, key, ()))
    return ChunkSealer(Opening(grant.stream, grant.epoch, grant.version, source, attempt, 0, (part,), ()), 0)


class ChunkStream:
    """One node's chunks of a streamed patch. Create and close it on the event loop; the other methods block.

    A message to the head that is lost only delays those chunks until the commit.
    """

    def __init__(self, context: PublishContext, grant: Grant, mode: Mode, numbering: Numbering) -> None:
        self.first = numbering.first
        self._driver = context.driver
        self._store = context.store
        self._head = grant.nodes[0]
        self._attempt, source = grant.patches(mode, streamed=True)[0]
        self._sealer = sealer_of(grant, self._attempt, source, numbering.key)
        self._free = iter(range(self.first, self.first + numbering.count))
        self._lock = threading.Lock()
        self._stored: dict[int, tuple[bytes, int]] = {}
        self._loop = asyncio.get_running_loop()
        self._untold = self.first
        self._timer: asyncio.TimerHandle | None = None
        self._delay_s = FIRST_DELAY_S
        self._closed = False

    def take(self, contents: bytes | memoryview) -> bool:
        """Store a verified chunk under the next index, or return False if none is left. Thread-safe."""
        with self._lock:
            ordinal = next(self._free, None)
        if ordinal is None:
            return False
        sealed = self._sealer.seal(ordinal, contents)
        self._stored[ordinal] = self._store.add(sealed), len(sealed)
        if self._timer is None:  # otherwise `_tell` finds it, because that clears the timer before it looks
            hand_over(self._loop, self._tell_soon, None)
        return True

    @property
    def names(self) -> list[bytes]:
        """The names of the stored chunks. Like `index` and `contents`, it is for after the last `take`."""
        return [name for name, _ in self._stored.values()]

    def index(self) -> bytes:
        """Return the part's index."""
        return b"".join(INDEX_ENTRY.pack(*entry) for _, entry in sorted(self._stored.items()))

    def contents(self) -> Iterator[bytes]:
        """Yield the chunks decrypted again. Raises StorageError or SealError if the store has lost one."""
        for ordinal, (name, _) in self._stored.items():
            yield bytes(self._sealer.open(ordinal, self._store.get(name)))

    def close(self) -> None:
        """Tell the head nothing more."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()

    def _tell_soon(self, _: None = None) -> None:
        if self._timer is None and not self._closed:
            self._timer = self._loop.call_later(self._delay_s, self._tell)
            self._delay_s = min(2 * self._delay_s, LAST_DELAY_S)

    def _tell(self) -> None:
        self._timer = None
        view = self._driver.view
        link = next((peer.number for peer in view.connected() if peer.node == self._head), None)
        # The head takes no chunks before it has announced the patch.
        is_ready = self._attempt in view.patches and (link is not None or view.node == self._head)
        for _ in range(_MOST_PAGES if is_ready else 0):
            first, entries = self._untold, b""
            while self._untold in self._stored and self._untold < first + PAGE_ENTRIES:
                entries += INDEX_ENTRY.pack(*self._stored[self._untold])
                self._untold += 1
            if not entries:
                return
            if link is not None:
                self._driver.peers.tell(link, NewChunks(self._attempt, first, entries))
            elif self._attempt in self._driver.assembling:
                self._driver.assembling[self._attempt](view.node, NewChunks(self._attempt, first, entries))
        self._tell_soon()
