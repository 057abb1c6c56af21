"""Connect the ranks of a node to the threads that encode their buffers. See `storage.shares.intake`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from ....protocol.errors import MessageError
from ....protocol.sharding.records import BATCH_BYTES, RUN_REQUEST
from ....storage.checkpoint.mapped_files import Bytes
from ....storage.shares.batches import PlacedBatch
from ....storage.shares.encoder import ShareEncoder
from ....storage.shares.in_place import Rank, ShareUpdate
from ...ipc.messages import Freed, frame
from ...runtime.threads import hand_over


class RunQueue:
    """The queue of one publish. Call its methods on the event loop. The first error of a thread fails all ranks."""

    def __init__(self) -> None:
        self._inlet, self._outlet = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._inlet.setblocking(False)
        self._outlet.setblocking(True)
        self._ranks: list[Rank] = []
        self._done: list[asyncio.Event] = []
        self._is_served = self._is_finishing = False
        self._update: ShareUpdate | None = None
        self._threads: list[asyncio.Future[None]] = []
        self._error: BaseException | None = None

    @property
    def inlet(self) -> int:
        """The descriptor to which ranks write."""
        return self._inlet.fileno()

    @contextlib.contextmanager
    def connected(self, batches: Sequence[PlacedBatch], memory: Bytes, connection: int) -> Iterator[int]:
        """Add a rank, and yield its number. Within the context, the threads write to the socket `connection`."""
        self._check()
        if self._is_served:
            raise MessageError("a rank joined after the others had begun")
        with open(os.devnull, "wb", buffering=0) as nowhere:  # noqa: PTH123
            self._ranks.append(rank := Rank(batches, memory, os.dup(connection)))
            self._done.append(asyncio.Event())
            try:
                yield len(self._ranks) - 1
            finally:
                # This lets the connection close, while a thread that still uses the descriptor cannot reach another.
                if self.inlet >= 0:
                    os.dup2(nowhere.fileno(), rank.handle, inheritable=False)

    async def serve(
        self, encoder: ShareEncoder, run: Callable[[Callable[[], Any]], asyncio.Future[Any]], threads: int
    ) -> None:
        """Encode in so many threads from now on, unless that has begun. `run` calls a function in a thread."""
        if self._is_served:
            return
        self._is_served = True
        replies = [frame(Freed(each)) for each in range(max(rank.memory.size for rank in self._ranks) // BATCH_BYTES)]
        try:
            self._update = update = await run(partial(encoder.begin, self._ranks, replies))
        except BaseException:
            self.fail(MessageError("another rank on this node failed to begin the publish"))
            raise
        self._check()
        done = partial(hand_over, asyncio.get_running_loop(), lambda rank: self._done[rank].set())
        for _ in range(threads):
            self._threads.append(run(partial(encoder.serve, update, self._outlet.fileno(), done)))
            self._threads[-1].add_done_callback(self._ended)

    async def put(self, rank: int, buffer: int, count: int, first: int) -> None:
        """Add a run for a rank, waiting while the queue is full."""
        self._check()
        request = RUN_REQUEST.pack(rank, buffer, min(count, len(self._ranks[rank].batches) + 1), first)
        with contextlib.suppress(BrokenPipeError), self._inlet.dup() as own:  # only one task can wait on a descriptor
            await asyncio.get_running_loop().sock_sendall(own, request)

    def waiting(self, rank: int) -> int:
        """Return how many of a rank's batches are not encoded yet."""
        return self._update.waiting(rank) if self._update else len(self._ranks[rank].batches)

    async def encoded(self, rank: int) -> None:
        """Wait until a rank's batches are encoded and its buffers are freed."""
        if self._ranks[rank].batches:
            await self._done[rank].wait()
        self._check()

    async def finish(self) -> None:
        """Wait until the threads have closed their chunks, after the last batch."""
        self._check()
        self._is_finishing = True
        self._outlet.shutdown(socket.SHUT_RD)
        if self._threads:
            await asyncio.wait(self._threads)
        for thread in self._threads:
            self._ended(thread)
        self._check()

    def fail(self, error: BaseException) -> None:
        """Stop the threads, and raise `error` for every rank, unless there was an earlier one."""
        if self._error is None:
            self._error = error
            if self._update is not None:
                self._update.abandon()
            self._outlet.shutdown(socket.SHUT_RD)
            for done in self._done:
                done.set()

    def close(self) -> None:
        """Free the descriptors, after `fail` and once the threads have ended."""
        self._inlet.close()
        self._outlet.close()
        for rank in self._ranks:
            os.close(rank.handle)

    def _ended(self, thread: asyncio.Future[None]) -> None:
        if not thread.cancelled() and (error := thread.exception()) is not None:
            self.fail(error)
        elif not self._is_finishing:  # a thread cannot tell these from the end of the queue
            self.fail(MessageError("a rank sent an empty message to the node's queue, or shut the queue down"))

    def _check(self) -> None:
        if self._error is not None:
            raise self._error
