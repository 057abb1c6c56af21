"""Move chunks between data connections and the chunk store, within the rate and memory limits."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import Final

import structlog

from ...storage.chunk_store import ChunkFile, ChunkStore
from ...storage.errors import ChunkCorruptError, StorageError
from ..config.schema import Limits
from ..runtime.threads import Workers
from .data_connection import DataConnection
from .rate_limit import RateLimiter

_log: Final = structlog.get_logger(__name__)

_TIMER_SLACK_S: Final = 0.001
_THREADS: Final = min(4, os.cpu_count() or 1)
"""More than there are cores only hand the interpreter to and fro."""

WAITING_BYTES: Final = 32 * 1024 * 1024
"""So much may wait for the store before lanes stop reading. More would have left the processor's cache when its turn
comes, and then takes a tenth longer to hash and to write."""


class Kept(Enum):
    """The result of storing a received chunk."""

    STORED = auto()
    DAMAGED = auto()
    NO_ROOM = auto()


class ChunkIo:
    """Reads, verifies and stores chunks in threads. Pauses all of `lanes()` while the write queue is full."""

    def __init__(
        self, store: ChunkStore, limits: Limits, memory_limit: int, connections: Callable[[], list[DataConnection]]
    ) -> None:
        self._store = store
        self._most_waiting = min(memory_limit // 4, WAITING_BYTES)
        self._connections = connections
        self._threads = Workers(_THREADS, "chunks")
        self._upload = RateLimiter(limits.upload)
        self._download = RateLimiter(limits.download)
        self._pending_bytes = 0
        self._paused_until_s = 0.0
        self._resume_scheduled = False
        self._closed = False
        self.is_paused = False
        """Whether lanes are kept from reading: nobody can send anything then."""

    def set_limits(self, limits: Limits) -> None:
        """Go on with other rates."""
        self._upload.set_rate(limits.upload)
        self._download.set_rate(limits.download)

    def close(self) -> None:
        """Let the threads end; nothing is loaded any more."""
        self._closed = True
        self._threads.close()

    async def open(self, name: bytes) -> ChunkFile | None:
        """A chunk's file to send from, once the upload limit lets it go; None when it is gone."""
        try:
            await self.throttle_upload(self._store.size(name))
            if not self._store.is_at_hand(name):
                await self._read(name)  # a disk may take its time, and the event loop has none to give
            return self._store.open(name)
        except (StorageError, OSError) as error:
            _log.warning("chunk cannot be served", reason=str(error))
            return None

    async def load(self, name: bytes) -> bytes | None:
        """Sealed bytes of a chunk once the upload limit lets it go; None when it is gone."""
        try:
            await self.throttle_upload(self._store.size(name))
            return await self._read(name)
        except (StorageError, OSError) as error:
            _log.warning("chunk cannot be served", reason=str(error))
            return None

    async def _read(self, name: bytes) -> bytes:
        if self._closed:
            raise StorageError("this node is stopping")
        return await self._threads.do(partial(self._store.get, name))

    async def throttle_upload(self, size: int) -> None:
        """Count bytes that are about to leave, and wait until the upload limit lets them go."""
        wait_s = self._upload.book(size, time.monotonic())
        if wait_s:
            await asyncio.sleep(wait_s)

    def book_download(self, size: int) -> float:
        """Count bytes that have come; returns the seconds until the download limit lets more come."""
        return self._download.book(size, time.monotonic())

    def count_received(self, size: int) -> None:
        """Count a chunk that has arrived and will be given to `keep`."""
        self._pending_bytes += size
        now_s = time.monotonic()
        wait_s = self.book_download(size)
        if wait_s:
            self._paused_until_s = now_s + wait_s
            self._resume_reading()  # too early: looks again when the time has come
        if wait_s or self._pending_bytes > self._most_waiting:
            self.is_paused = True
            for lane in self._connections():
                lane.pause_reading()

    async def allowed(self) -> None:
        """Wait until the download limit lets more come in."""
        await asyncio.sleep(max(self._paused_until_s - time.monotonic(), 0.0))

    async def keep(self, name: bytes, body: bytearray | memoryview) -> Kept:
        """Verify a chunk and store it."""
        try:
            await self._threads.do(partial(self._store.put, name, body))
        except ChunkCorruptError:
            return Kept.DAMAGED
        except (StorageError, OSError) as error:
            _log.error("chunk not stored", reason=str(error))
            return Kept.NO_ROOM
        finally:
            self._pending_bytes -= len(body)
            self._resume_reading()
        return Kept.STORED

    def _resume_reading(self) -> None:
        """Let lanes read again, once the store has caught up and the download limit allows."""
        early_s = self._paused_until_s - time.monotonic()
        if early_s > 0:  # also when a timer fires a little before its time: look again, or nobody ever would
            if not self._resume_scheduled:
                self._resume_scheduled = True
                asyncio.get_running_loop().call_later(early_s + _TIMER_SLACK_S, self._retry_resume)
            return
        if self._pending_bytes <= self._most_waiting // 2:
            self.is_paused = False
            for lane in self._connections():
                lane.resume_reading()

    def _retry_resume(self) -> None:
        self._resume_scheduled = False
        self._resume_reading()
