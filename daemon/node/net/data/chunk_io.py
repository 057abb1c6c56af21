"""Move chunks between data connections and the chunk store, within the rate and memory limits."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator
from enum import Enum, auto
from functools import partial
from typing import Final

import structlog

from .....protocol.ids import digest
from .....storage.chunk_store import ChunkFile, ChunkStore
from .....storage.errors import ChunkCorruptError, StorageError
from .....storage.limits import affordable_threads, usable_threads
from ....config.schema import Limits
from ....runtime.threads import LazyWorkers, Workers
from .buffers import BufferPool
from .data_connection import DataConnection
from .rate_limit import RateLimiter

_log: Final = structlog.get_logger(__name__)

_TIMER_SLACK_S: Final = 0.001
_HUNG_S: Final = 3.0
"""The disk counts as hung once it has stored nothing for this long. By then, a relay loses its chunks anyway."""

_THREADS: Final = usable_threads(4)
"""More threads than cores would only contend for the GIL."""

_SOCKET_THREADS: Final = 128
"""Socket threads mostly wait. Each serves one direction of a connection for one frame."""

_BLOCK_THREADS: Final = 16
"""Each reads, hashes and encrypts 2 to 4 GB/s. With few cores there are still two, since a read may wait for a disk."""

WAITING_BYTES: Final = 32 * 1024 * 1024
"""Data connections stop reading once this much is waiting to be stored. A longer queue falls out of the CPU cache,
which makes hashing and writing a tenth slower."""


class Kept(Enum):
    """The result of storing a received chunk."""

    STORED = auto()
    DAMAGED = auto()
    NO_ROOM = auto()
    DIVERTED = auto()


class ChunkIo:
    """Reads, verifies and stores chunks in threads. Pauses all `connections()` while the write queue is full."""

    def __init__(
        self, store: ChunkStore, limits: Limits, memory_limit: int, connections: Callable[[], list[DataConnection]]
    ) -> None:
        self._store = store
        self.problem = ""
        """Why the last chunk could not be stored, or "" if it was."""
        self._most_waiting = min(memory_limit // 4, WAITING_BYTES)
        self._connections = connections
        self._threads = Workers(_THREADS, "chunks")
        self._readers = LazyWorkers(
            _THREADS, "chunk-reads"
        )  # so that no incremental patch is stored behind a snapshot's reads
        self.socket_threads = LazyWorkers(min(_SOCKET_THREADS, affordable_threads()), "sockets")
        self.block_threads = LazyWorkers(max(2, usable_threads(_BLOCK_THREADS)), "block-reads")
        self.upload_bytes = memory_limit // 4
        """The memory for the blocks that are being uploaded. Each takes a second buffer until it is encrypted."""
        self.buffers = BufferPool(memory_limit // 4)
        self._upload = RateLimiter(limits.upload)
        self._download = RateLimiter(limits.download)
        self.limits = limits
        self._pending_bytes = 0
        self._moved_s = 0.0  # when the write queue last shrank, or began
        self.paused_until_s = 0.0
        """Until when reading is paused to keep the download limit."""
        self._resume_scheduled = False
        self._closed = False
        self._diverted: dict[bytes, asyncio.Future[bytes]] = {}
        self.is_paused = False
        """Whether reading from the data connections is paused, so that no peer can deliver."""
        self.syncs = False
        """Whether a chunk counts as stored only once it would survive a power cut."""

    @property
    def cannot_store(self) -> bool:
        """Whether the last chunk could not be stored, or chunks have been waiting in vain for the disk."""
        return bool(self.problem) or (self._pending_bytes > 0 and time.monotonic() - self._moved_s > _HUNG_S)

    def set_limits(self, limits: Limits) -> None:
        """Change the upload and download rate limits."""
        self.limits = limits
        self._upload.set_rate(limits.upload)
        self._download.set_rate(limits.download)

    def close(self) -> None:
        """Stop the worker threads. No more chunks are loaded."""
        self._closed = True
        for threads in (self._threads, self._readers, self.socket_threads, self.block_threads):
            threads.close()

    async def open(self, name: bytes) -> ChunkFile | None:
        """Open a chunk's file for sending, once the upload limit allows. Returns None if the chunk is gone."""
        try:
            await self.throttle_upload(self._store.size(name))
            if not self._store.is_at_hand(name):
                await self._read(name)  # warm the page cache, so that sendfile does not block the event loop
            return self._store.open(name)
        except (StorageError, OSError) as error:
            _log.warning("chunk cannot be served", reason=str(error))
            return None

    async def load(self, name: bytes) -> bytes | None:
        """Read a chunk's encrypted bytes, once the upload limit allows. Returns None if the chunk is gone."""
        try:
            await self.throttle_upload(self._store.size(name))
            return await self._read(name)
        except (StorageError, OSError) as error:
            _log.warning("chunk cannot be served", reason=str(error))
            return None

    async def _read(self, name: bytes) -> bytes:
        if self._closed:
            raise StorageError("this node is stopping")
        return await self._readers.do(partial(self._store.get, name))

    async def throttle_upload(self, size: int) -> None:
        """Count `size` bytes against the upload limit, and wait until they may be sent."""
        wait_s = self._upload.book(size, time.monotonic())
        if wait_s:
            await asyncio.sleep(wait_s)

    def book_download(self, size: int) -> float:
        """Count received bytes against the download limit. Returns the seconds until more may be received."""
        return self._download.book(size, time.monotonic())

    def count_received(self, size: int) -> None:
        """Count a received chunk that will be passed to `keep`, and pause reading if a limit is exceeded."""
        now_s = time.monotonic()
        if not self._pending_bytes:
            self._moved_s = now_s
        self._pending_bytes += size
        wait_s = self.book_download(size)
        if wait_s:
            self.paused_until_s = now_s + wait_s
            self._resume_reading()  # only schedules the resumption
        if wait_s or self._pending_bytes > self._most_waiting:
            self.is_paused = True
            for connection in self._connections():
                connection.pause_reading()

    async def allowed(self) -> None:
        """Wait until the download limit allows more data."""
        await asyncio.sleep(max(self.paused_until_s - time.monotonic(), 0.0))

    @contextlib.contextmanager
    def diverting(self, name: bytes) -> Iterator[asyncio.Future[bytes]]:
        """Give a chunk that arrives to the caller instead of the store. Peers are then not told of it."""
        arrival = self._diverted[name] = asyncio.get_running_loop().create_future()
        try:
            yield arrival
        finally:
            self._diverted.pop(name, None)

    async def keep(self, name: bytes, body: bytearray | memoryview) -> Kept:
        """Verify a chunk and store it."""
        try:
            if (arrival := self._diverted.get(name)) is not None:
                if await self._threads.do(partial(digest, body)) != name:
                    return Kept.DAMAGED
                if not arrival.done():
                    arrival.set_result(bytes(body))
                return Kept.DIVERTED
            await self._threads.do(partial(self._store.put, name, body, sync=self.syncs))
        except ChunkCorruptError:
            return Kept.DAMAGED
        except (StorageError, OSError) as error:
            _log.error("chunk not stored", reason=str(error))
            self.problem = f"cannot store chunks: {error}"
            return Kept.NO_ROOM
        finally:
            self._pending_bytes -= len(body)
            self._moved_s = time.monotonic()
            self._resume_reading()
        self.problem = ""
        return Kept.STORED

    def _resume_reading(self) -> None:
        """Resume reading once the store has caught up and the download limit allows."""
        early_s = self.paused_until_s - time.monotonic()
        if early_s > 0:  # also if the timer fired early; nothing else would try again
            if not self._resume_scheduled:
                self._resume_scheduled = True
                asyncio.get_running_loop().call_later(early_s + _TIMER_SLACK_S, self._retry_resume)
            return
        if self._pending_bytes <= self._most_waiting // 2:
            self.is_paused = False
            for connection in self._connections():
                connection.resume_reading()

    def _retry_resume(self) -> None:
        self._resume_scheduled = False
        self._resume_reading()
