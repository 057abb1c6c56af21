"""Keep a timeline of each version on this node.

Its trace ID is the publish ID, which is the same on every node. Events are logged, measured and sent to
subscribers.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import StrEnum
from typing import Final

import structlog

from ...ipc.schemas import VersionLife

_log: Final = structlog.get_logger(__name__)

KEPT: Final = 64
"""The number of timelines kept per stream."""

_BEHIND: Final = 256
"""The most events queued for a listener. Beyond that, the oldest are dropped."""


class TimelineEvent(StrEnum):
    """What happens to a version, in the order in which it usually does."""

    ANNOUNCED = "announced"
    FIRST_BYTE = "first_byte"
    COMPLETE = "complete"
    REBUILT = "rebuilt"
    COMMITTED = "committed"
    VERIFIED = "verified"


Observer = Callable[[str, TimelineEvent, float], None]
"""Called with the stream, the event, and the seconds since the version's previous event (0 for its first)."""


class Timelines:
    """The timelines of recent versions. Used on the event loop. If `quiet`, it logs at debug level."""

    def __init__(self, observe: Observer, clock: Callable[[], float] = time.time, *, quiet: bool = False) -> None:
        self._quiet = quiet
        self._observe = observe
        self._clock = clock
        self._lives: dict[str, OrderedDict[str, VersionLife]] = {}
        self._listeners: dict[asyncio.Queue[VersionLife], str] = {}

    def note(self, stream: str, epoch: int, version: int, trace: str, moment: TimelineEvent) -> None:
        """Add an event to a version's timeline, unless the timeline has it already."""
        lives = self._lives.setdefault(stream, OrderedDict())
        before = lives[trace].moments if trace in lives else {}
        if moment in before:
            return
        now_s = self._clock()
        since_s = max(now_s - max(before.values()), 0.0) if before else 0.0
        life = lives[trace] = VersionLife(
            stream=stream, epoch=epoch, version=version, trace=trace, moments={**before, moment.value: now_s}
        )
        if len(lives) > KEPT:
            lives.popitem(last=False)
        log = _log.debug if self._quiet else _log.info
        log("version", stream=stream, version=version, trace=trace, moment=moment, after_s=round(since_s, 4))
        self._observe(stream, moment, since_s)
        for queue, wanted in self._listeners.items():
            if wanted == stream:
                if queue.full():
                    queue.get_nowait()
                queue.put_nowait(life)

    def of(self, stream: str) -> list[VersionLife]:
        """Return the timelines of a stream's versions, newest first."""
        return list(reversed(self._lives.get(stream, {}).values()))

    @contextmanager
    def listening(self, stream: str) -> Iterator[asyncio.Queue[VersionLife]]:
        """Provide a queue that receives a version's timeline after each of its events."""
        queue: asyncio.Queue[VersionLife] = asyncio.Queue(_BEHIND)
        self._listeners[queue] = stream
        try:
            yield queue
        finally:
            del self._listeners[queue]
