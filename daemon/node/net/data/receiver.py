"""Verify, store and count incoming chunks, and report them to the protocol core."""

from __future__ import annotations

import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Final

import structlog

from .....protocol.swarm.core import Swarm
from .chunk_io import ChunkIo, Kept
from .data_connection import DataConnection
from .stats import Scope, TransferStats

_log: Final = structlog.get_logger(__name__)

FULL_DISK_WAIT_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class ChunkStored:
    """A chunk from a peer or a mirror was verified and stored."""

    name: bytes


class Receiver:
    """Handles chunks from peers and mirrors.

    `local` is notified of each stored chunk, `spawn` starts a task, and `run_effects` runs the core's effects.
    """

    def __init__(
        self,
        swarm: Swarm,
        chunk_io: ChunkIo,
        stats: TransferStats,
        local: Callable[[ChunkStored], None],
        spawn: Callable[[Coroutine[object, object, None]], None],
        run_effects: Callable[[], None],
    ) -> None:
        self._swarm = swarm
        self._chunk_io = chunk_io
        self._stats = stats
        self._local = local
        self._spawn = spawn
        self._run_effects = run_effects

    def receive(
        self, number: int, scope: Scope, connection: DataConnection | None, name: bytes, body: bytearray | memoryview
    ) -> None:
        """Start verifying and storing a peer's chunk. `connection` is None if it came over TLS."""
        self._swarm.chunk_received(number, name)
        self._chunk_io.count_received(len(body))
        self._spawn(self._keep(number, scope, connection, name, body))

    async def take(self, name: bytes, body: bytearray) -> Kept:
        """Verify and store a chunk that did not come from a peer. The caller reports it to the core."""
        self._chunk_io.count_received(len(body))
        return await self._store(name, body, "wan")

    async def _keep(
        self, number: int, scope: Scope, connection: DataConnection | None, name: bytes, body: bytearray | memoryview
    ) -> None:
        kept = await self._store(name, body, scope)
        now_s = time.monotonic()
        match kept:
            case Kept.STORED:
                self._swarm.chunk_arrived(number, name, now_s, intact=True, secure=connection is None)
            case Kept.DAMAGED:
                _log.warning("damaged chunk", peer=number, over="TLS" if connection is None else "lane")
                if connection is not None:
                    connection.close()
                self._swarm.chunk_arrived(number, name, now_s, intact=False, secure=connection is None)
            case Kept.NO_ROOM:
                self._swarm.downloader.hold_off(now_s + FULL_DISK_WAIT_S)
                self._swarm.chunk_not_stored(number, name, now_s)
            case Kept.DIVERTED:
                self._swarm.chunk_not_stored(number, name, now_s)
        self._run_effects()

    async def _store(self, name: bytes, body: bytearray | memoryview, scope: Scope) -> Kept:
        kept = await self._chunk_io.keep(name, body)
        self._stats.count(kept, len(body), scope)
        if kept is Kept.STORED:
            self._local(ChunkStored(name))
        return kept
