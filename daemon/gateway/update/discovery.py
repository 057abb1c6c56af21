"""Follow the streams that match a pattern of `--lora` as they appear, and drop those that are deleted."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection, Coroutine, Mapping
from fnmatch import fnmatchcase
from typing import Any, Final

import structlog

from ....protocol.gossip.state import MAX_STREAMS
from ...client.aio_client import AsyncClient
from ...ipc.errors import LocalError
from ...ipc.formats import main_stream_in
from ...runtime.threads import within
from ..drivers.base import Engine, EngineError
from .follower import LOOK_S, Follower, Target

_log: Final = structlog.get_logger(__name__)


async def matching(
    client: AsyncClient, patterns: Collection[str], followed: Collection[str] = (), model: str = ""
) -> list[str]:
    """Return the cluster's streams that match a pattern and are not deleted. Raises LocalError.

    No pattern matches a further format, or any format of `model`. A daemon may not know of a stream yet after its
    restart, so one of `followed` is left out only once it is deleted.
    """
    if not patterns:
        return []
    cluster = await client.cluster_streams()
    listed = {each.stream: each for each in cluster.streams}
    found = {name for name, each in listed.items() if not each.deleted and _matches(name, patterns)}
    found = {name for name in found if main_stream_in(cluster, name)[0] == name} - {main_stream_in(cluster, model)[0]}
    return sorted(found.union(name for name in followed if name not in listed and name not in cluster.deletions))


def _matches(name: str, patterns: Collection[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


class Discovery:
    """Runs `follow` for each matching stream, and cancels it at the stream's deletion. `run` is its task.

    `followers` has the gateway's followers by adapter name. `follow` keeps its own in there while it runs.
    """

    def __init__(
        self,
        client: AsyncClient,
        engine: Engine,
        patterns: Collection[str],
        followers: Mapping[str, Follower],
        follow: Callable[[Target], Coroutine[Any, Any, None]],
    ) -> None:
        self._client, self._engine, self._patterns = client, engine, patterns
        self._followers, self._follow = followers, follow
        self._model = followers[""].target.stream if "" in followers else ""
        self._base_names: Collection[str] = ()
        self._looked = asyncio.Event()

    async def run(self) -> None:
        """Poll the daemon until cancelled."""
        running: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as tasks:
            while self._patterns:
                with contextlib.suppress(LocalError):
                    found = await matching(self._client, self._patterns, running, self._model)
                    for stream in sorted(running.keys() - found):
                        _log.info("unloading the adapter of a deleted stream", stream=stream)
                        running[stream].cancel()
                        await asyncio.wait([running.pop(stream)])
                    taken = {*self._followers, *(each.target.stream for each in self._followers.values())}
                    for stream in [each for each in found if each not in taken][: MAX_STREAMS - len(self._followers)]:
                        _log.info("serving a new stream as an adapter", stream=stream)
                        running[stream] = tasks.create_task(self._follow(Target(stream, stream, matched=True)))
                await asyncio.sleep(0)  # the new tasks add their followers
                self._looked.set()
                self._looked = asyncio.Event()
                await asyncio.sleep(LOOK_S)

    def is_missing(self, name: str) -> bool:
        """Return whether a name matches a pattern, and yet is neither an adapter nor the model."""
        if not name or name in self._followers or name in self._base_names or not _matches(name, self._patterns):
            return False
        return all(name not in each.names for each in self._followers.values())

    async def wait_for(self, names: Collection[str], timeout_s: float) -> str:
        """Give the streams of these names time to appear. Return one that is still missing, or ""."""

        async def appear() -> None:
            with contextlib.suppress(EngineError):
                self._base_names = self._base_names or await self._engine.base_names()
            while any(map(self.is_missing, names)):
                await self._looked.wait()

        if any(map(self.is_missing, names)):
            await within(timeout_s, appear())
        return min(filter(self.is_missing, names), default="")
