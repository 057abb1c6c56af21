"""List finished chunks in signed index pages, so that peers download a patch while it is being encoded."""

from __future__ import annotations

import asyncio
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ....protocol.wire.encryption import INDEX_ENTRY
from ....protocol.wire.manifest import PAGE_ENTRIES, IndexPage, Opening
from ....protocol.wire.signatures import sign
from ....storage.patch.encoder import StoredChunk
from ...runtime.threads import hand_over
from ..net.driver import SwarmDriver

FIRST_DELAY_S: Final = 0.01
LAST_DELAY_S: Final = 0.2
"""The first page leaves quickly because the network is idle. Later ones wait longer, since every node forwards each."""


class IndexPages:
    """Sends a page when it is full, or shortly after its first entry. Unless `streamed`, pages wait for `flush`.

    Only `add` may be called outside the event loop.
    """

    def __init__(self, opening: Opening, key: Ed25519PrivateKey, driver: SwarmDriver, *, streamed: bool) -> None:
        self._opening = opening
        self._key = key
        self._driver = driver
        self._waiting: dict[int, StoredChunk] = {}
        self._next = 0
        self._loop = asyncio.get_running_loop()
        self._timer: asyncio.TimerHandle | None = None
        self._delay_s = FIRST_DELAY_S
        self._open = streamed

    def add(self, made: StoredChunk) -> None:
        """List a stored chunk. The event loop is woken only if no page is due anyway."""
        self._waiting[made.ordinal] = made
        if self._open and (self._timer is None or len(self._waiting) >= PAGE_ENTRIES):
            hand_over(self._loop, self._send_soon, None)

    def _send_soon(self, _: None) -> None:
        if not self._open:
            return
        if len(self._waiting) >= PAGE_ENTRIES:
            self.flush()
        elif self._waiting and self._timer is None:
            self._timer = self._loop.call_later(self._delay_s, self.flush)
            self._delay_s = min(2 * self._delay_s, LAST_DELAY_S)

    def close(self) -> None:
        """Stop sending pages automatically."""
        self._open = False
        if self._timer is not None:
            self._timer.cancel()

    def flush(self) -> None:
        """List the waiting chunks up to the first gap in their indexes."""
        self._timer = None  # first, so that `add` either sees this or has its chunk listed now
        ready: list[StoredChunk] = []
        while (made := self._waiting.pop(self._next, None)) is not None:
            ready.append(made)
            self._next += 1
        for at in range(0, len(ready), PAGE_ENTRIES):
            self._send(ready[at : at + PAGE_ENTRIES])

    def _send(self, batch: list[StoredChunk]) -> None:
        opening = self._opening
        entries = b"".join(INDEX_ENTRY.pack(made.name, made.size) for made in batch)
        page = IndexPage(opening.stream, opening.attempt, 0, batch[0].ordinal, entries)
        self._driver.add_page(sign(page, self._key))
        for made in batch:
            self._driver.stored(made.name)
