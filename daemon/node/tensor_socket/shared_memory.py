"""Make the memory that a trainer shares with the daemon, and keep it for that trainer's next publish.

Fresh memory costs a page fault in both processes for every page, which is as much as encoding those bytes. A trainer
with a GPU also has to register it with CUDA.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import weakref
from collections.abc import Hashable
from typing import Final

from ....protocol.sharding.records import BATCH_BYTES
from ....storage import linux
from ....storage.memory_map import map_array

KEEP_S: Final = 900.0


class SharedMemory:
    """A sealed memory file of `count` buffers. Raises OSError."""

    def __init__(self, count: int) -> None:
        self.descriptor = linux.memfd_create("patchswarm-tensors", linux.MFD_CLOEXEC | linux.MFD_ALLOW_SEALING)
        self.close = weakref.finalize(self, os.close, self.descriptor)
        os.ftruncate(self.descriptor, count * BATCH_BYTES)
        fcntl.fcntl(self.descriptor, linux.F_ADD_SEALS, linux.F_SEAL_SHRINK | linux.F_SEAL_GROW | linux.F_SEAL_SEAL)
        self.whole = map_array(self.descriptor, count * BATCH_BYTES, writable=True)
        self.buffers = list(self.whole.reshape(count, -1))
        self.is_worth_keeping = False


class SpareMemory:
    """The memory of closed connections. Only the same client gets it again, since it may still have it mapped.

    New memory displaces a spare one, so the total never exceeds the peak that was in use.
    """

    def __init__(self, count: int) -> None:
        self._count = count
        self._spare: dict[SharedMemory, tuple[Hashable, asyncio.TimerHandle]] = {}  # oldest first

    def take(self, client: Hashable) -> SharedMemory:
        """Return the client's earlier memory, or new memory. Raises OSError."""
        for memory, (owner, _) in self._spare.items():
            if owner == client:
                self._remove(memory)
                return memory
        if self._spare:
            self._drop(next(iter(self._spare)))
        return SharedMemory(self._count)

    def give_back(self, client: Hashable, memory: SharedMemory) -> None:
        """Keep or free memory whose connection has closed."""
        if memory.is_worth_keeping:
            self._spare[memory] = client, asyncio.get_running_loop().call_later(KEEP_S, self._drop, memory)
        else:
            memory.close()

    def close(self) -> None:
        """Free all spare memory."""
        for memory in list(self._spare):
            self._drop(memory)

    def _remove(self, memory: SharedMemory) -> None:
        self._spare.pop(memory)[1].cancel()

    def _drop(self, memory: SharedMemory) -> None:
        self._remove(memory)
        memory.close()
