"""Adapt the number of concurrent requests to a path, so that a long round trip does not limit the throughput.

As in TCP Vegas, more requests are allowed until they take longer, which shows that they queue. So they do not crowd
out other traffic on a full link, and do not run into their time limits on a slow one.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from functools import partial
from typing import Any, Final

from .threads import cancellable, ungrouped

_MOST: Final = 64

_QUEUED: Final = 2.0
"""A request has queued if it takes this many times as long as the quickest one of its size."""

_SLOW_S: Final = 2.0
"""A request that takes longer is not limited by the round trip."""


class RequestLimit:
    """Allows `least` requests at a time, and up to `most` while they hold less than `memory_bytes`.

    `failures` returns a count of the errors that requests have hidden by trying again.
    """

    def __init__(self, least: int, memory_bytes: int, most: int = _MOST, failures: Callable[[], int] = int) -> None:
        self.count = least
        """How many requests are allowed now."""
        self.memory_bytes = memory_bytes
        self._least, self._most = least, most
        self._failures = failures
        self._turns = self._held_bytes = self._open = 0
        self._quickest_s: dict[int, float] = {}  # by the size's bit length
        self._next, self._freed = asyncio.Lock(), asyncio.Event()

    @contextlib.asynccontextmanager
    async def turn(self, size_bytes: int) -> AsyncIterator[None]:
        """Wait for room, and hold it while the context lasts. The callers are served in order."""
        await self._take(size_bytes)
        try:
            yield
        finally:
            self._free(size_bytes)

    async def run(self, jobs: Iterable[tuple[int, Callable[[], Coroutine[Any, Any, object]]]]) -> None:
        """Run each (size in bytes, job) in its turn. The first failure ends the others, and is raised as it is."""

        async def run_all() -> None:
            async with asyncio.TaskGroup() as tasks:
                for size_bytes, job in jobs:
                    await self._take(size_bytes)
                    tasks.create_task(job()).add_done_callback(partial(self._free, size_bytes))

        with ungrouped():
            await cancellable(run_all())

    async def _take(self, size_bytes: int) -> None:
        async with self._next:
            while self._turns >= (self.count if self._held_bytes + size_bytes <= self.memory_bytes else self._least):
                self._freed.clear()
                await self._freed.wait()
        self._turns, self._held_bytes = self._turns + 1, self._held_bytes + size_bytes

    def _free(self, size_bytes: int, _task: object = None) -> None:
        self._turns, self._held_bytes = self._turns - 1, self._held_bytes - size_bytes
        self._freed.set()

    @contextlib.contextmanager
    def measuring(self, size_bytes: int) -> Iterator[None]:
        """Time one request. The limit doubles with each round of quick ones, and begins anew after an error."""
        self._open += 1
        began_s, were_open, allowed, size = time.monotonic(), self._open, self.count, size_bytes.bit_length()
        failures = self._failures()
        try:
            yield
        except Exception:
            self.count = self._least
            raise
        else:
            if self._failures() != failures:  # a refusal is quick, so the time would not show it
                self.count = self._least
                return
            took_s = time.monotonic() - began_s
            quickest_s = self._quickest_s.get(size, took_s)
            is_new_path = allowed == self._least and took_s > _QUEUED * allowed * quickest_s  # no queue explains it
            if took_s <= quickest_s or is_new_path:
                quickest_s = self._quickest_s[size] = took_s
            is_used = 2 * max(were_open, self._open) >= allowed
            change = 1 if is_used and took_s < min(_QUEUED * quickest_s, _SLOW_S) else -2
            self.count = max(self._least, min(self.count + change, self._most))
        finally:
            self._open -= 1
