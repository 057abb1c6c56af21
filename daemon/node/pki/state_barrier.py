"""Keep a head's decisions on tokens, rights, jobs and pins consistent with their copy in the mirror.

A restored head reads that copy before it decides, and with `mirror.fence`, it confirms a change only once the copy has
it. `daemon.node.mirror.state` does the reading and writing. On any other node, nothing waits.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

import structlog

from ...errors import UnreachableError

_log: Final = structlog.get_logger(__name__)

WAIT_S: Final = 4.0
"""An enrollment may wait twice within its own limit of 10 s."""
_SILENT: Final = "the store has not answered"


class StateBarrier:
    """Lets the daemon's parts wait for the task that mirrors the head's state. Use it on the event loop."""

    def __init__(self) -> None:
        self.is_mirrored: Callable[[], bool] = lambda: False
        self.is_required: Callable[[], bool] = lambda: False
        """Whether a change must be in the mirror before it is confirmed."""
        self.trusts_backup: Callable[[], bool] = lambda: False
        """Whether the backup decides while the mirror cannot be read, as it does after a plain `restore`."""
        self.keep: Callable[[str], Awaitable[None]] = lambda _setting: asyncio.sleep(0)
        """Protects a catalog setting from being overwritten when the mirror's state is merged later."""
        self.doubt = ""
        """Why tokens or rights that were withdrawn may be valid again."""
        self.backup_invites: frozenset[str] | None = None
        """From a restore until the mirror has been read, the IDs of the invites that may be out of date."""
        self.lock = asyncio.Lock()
        """Held while the mirror's state is merged into the home. Then each of `reloads` is called."""
        self.reloads: list[Callable[[], None]] = []
        self.changed = asyncio.Event()
        self.changes = 0
        self.error = ""
        """Why the last attempt to read or write failed."""
        self._saved = 0
        self._progress = asyncio.Event()

    @property
    def is_unread(self) -> bool:
        """Whether the mirror may hold decisions that this head does not know."""
        return self.backup_invites is not None and self.is_mirrored()

    async def read(self) -> None:
        """Wait while the state `is_unread`. Raises UnreachableError."""
        await self._read(may_fail=self.trusts_backup())

    async def read_for_publish(self) -> None:
        """Wait as `read` does. Without `mirror.fence`, a store that is down does not delay publishing."""
        await self._read(may_fail=True)

    async def _read(self, *, may_fail: bool) -> None:
        what = "this head was restored from a backup, and has not read its later state from the mirror"
        try:
            if self.is_required() or not (may_fail and self.error):
                await self._wait(lambda: not self.is_unread, what, "try again when the mirror works")
        except UnreachableError:
            if self.is_required() or not may_fail:
                raise
            self.error = self.error or _SILENT

    async def save(self, what: str = "the change", *, always_waits: bool = False) -> None:
        """Have the home's state written now. By default, wait only if that `is_required`. Raises UnreachableError."""
        self.changes = wanted = self.changes + 1
        self.changed.set()
        await self._wait(
            lambda: self._saved >= wanted or not (self.is_mirrored() if always_waits else self.is_required()),
            f"this head has stored {what}, but the mirror does not have it yet, so a replacement would forget it",
            "the daemon keeps trying, and 'patchswarm status' lists the problem until it succeeds",
        )

    @contextlib.asynccontextmanager
    async def changing(self, setting: str = "") -> AsyncIterator[None]:
        """Enclose a change between `read` and `save`. `setting` is its key in the catalog, if a merge replaces that."""
        await self.read()
        async with self.lock:
            if setting:
                await self.keep(setting)
        yield
        await self.save()

    def report_doubt(self, cause: str) -> None:
        """Set `doubt`, unless it has an earlier cause."""
        if not self.doubt:
            self.doubt = (
                f"tokens or rights that were withdrawn after the backup may be valid again, because {cause}: "
                "check 'patchswarm invite --list', 'control list' and 'vouch list', and then restart the daemon"
            )
            _log.error("the head's state may be out of date", reason=self.doubt)

    def advance(self, saved: int = 0) -> None:
        """Wake the waiters, because the state was read, or the mirror has the first `saved` changes."""
        self._saved = max(self._saved, saved)
        self._progress.set()
        self._progress = asyncio.Event()

    async def _wait(self, is_done: Callable[[], bool], what: str, remedy: str) -> None:
        try:
            async with asyncio.timeout(WAIT_S):
                while not is_done():
                    await self._progress.wait()
        except TimeoutError:
            raise UnreachableError(f"{what} ({self.error or _SILENT})", remedy=remedy) from None
