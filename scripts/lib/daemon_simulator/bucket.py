"""Model the object store behind the mirror, in place of `Bucket`."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Final

from patchswarm.daemon.node.mirror.bucket import BucketError, Got, NotThereError, Revision, TooLongError
from patchswarm.protocol.ids import digest

from .scheduler import Host
from .world import World

URL: Final = "file:///simulated/mirror"


class Store:
    """All machines share it. A share `failing` of the requests fails, before or after it has taken effect.

    Like GCS and R2, it takes one write per second to an object. `Bucket` repeats the others, so here they wait.
    """

    url, is_writable, trouble = URL, True, ""

    def __init__(self, world: World) -> None:
        self.objects: dict[str, bytes] = {}
        self.failing = 0.0
        self.repeats = 0
        """This store repeats no request."""
        self.detours: dict[Host, float] = {}
        """The mean delays of machines that have a path of their own, which no partition cuts."""
        self.on_travel: Callable[[], None] = lambda: None
        """Is called when a request or an answer sets out."""
        self._world = world
        self._answers: Counter[Host] = Counter()
        self._written_s: dict[str, float] = {}

    @property
    def answers(self) -> int:
        """How often this machine's requests have got on."""
        return self._answers[self._world.scheduler.process.host]

    async def check(self) -> None:
        """Raise BucketError if the store cannot be reached."""
        await self._travel()

    async def get(self, path: str, limit_bytes: int, tag: str = "", *, only_start: bool = False) -> Got | None:
        """Read an object, unless it still has this tag."""
        await self._travel()
        if (data := self.objects.get(path)) is None:
            raise NotThereError(f"{URL}/{path}: not found")
        if len(data) > limit_bytes and not only_start:
            raise TooLongError(f"{URL}/{path}: longer than {limit_bytes} bytes")
        return None if tag == digest(data).hex() else Got(data[:limit_bytes], digest(data).hex())

    async def put(self, path: str, data: bytes | bytearray, **_: object) -> None:
        """Write an object."""
        await self._await_turn(path)
        self.objects[path], self._written_s[path] = bytes(data), asyncio.get_running_loop().time()
        await self._travel()

    async def revision(self, path: str) -> Revision | None:
        """Return what `swap` expects of an object."""
        await self._travel()
        found = self._revision(path)
        await self._travel()
        return found

    async def swap(self, path: str, data: bytes, expected: Revision | None) -> Revision | None:
        """Write an object if it is as expected. A request that the client repeats fails on its own write."""
        await self._await_turn(path)
        if self._revision(path) != expected:
            return None
        self.objects[path], self._written_s[path] = data, asyncio.get_running_loop().time()
        made = self._revision(path)
        await self._travel()
        return None if self._world.scheduler.random.random() < self.failing else made

    def _revision(self, path: str) -> Revision | None:
        return (digest(self.objects[path]).hex(), "") if path in self.objects else None

    async def delete(self, paths: Iterable[str]) -> None:
        """Delete objects."""
        if paths := list(paths):
            await self._travel()
        for path in paths:
            self.objects.pop(path, None)

    async def size(self, path: str) -> int | None:
        """Return an object's size, if it exists."""
        await self._travel()
        return len(self.objects[path]) if path in self.objects else None

    async def sizes(self, folder: str, _enough: float = math.inf) -> dict[str, int]:
        """Return the sizes of the objects below a prefix."""
        await self._travel()
        below = sorted(path for path in self.objects if path.startswith(f"{folder}/"))
        return {path.rpartition("/")[2]: len(self.objects[path]) for path in below}

    async def _await_turn(self, path: str) -> None:
        await self._travel()
        while (wait_s := self._written_s.get(path, -math.inf) + 1 - asyncio.get_running_loop().time()) > 0:
            await asyncio.sleep(wait_s)
            await self._travel()

    async def _travel(self) -> None:
        scheduler, host = self._world.scheduler, self._world.scheduler.process.host
        self.on_travel()
        await asyncio.sleep(scheduler.random.expovariate(1 / self.detours.get(host, 0.02)))
        is_cut_off = host in self._world.network.isolated and host not in self.detours
        if is_cut_off or scheduler.random.random() < self.failing:
            raise BucketError(f"{URL}: the request timed out")
        self._answers[host] += 1
