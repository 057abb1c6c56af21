"""Map a job's training steps to the stream's versions.

The two numbers differ after a resume, and whenever the stream has earlier versions. The ledger starts empty in each
job, so no version of an earlier job can answer a request.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable


class Ledger:
    """The state that the trainer shares with the agent loops. It runs as a Ray actor.

    A step is *begun* before its publish, *recorded* once it has a version, and *due* when the trainer moves on. In a
    background publish, a step is due before it is recorded.
    """

    def __init__(self, max_lag: int) -> None:
        self._max_lag = max_lag
        self._versions: dict[int, int | None] = {}
        self._steps: dict[int, int] = {}
        self._due: list[int] = []
        self._changed = asyncio.Condition()

    async def begin(self, step: int) -> int | None:
        """Return how many steps were begun before this one, or None if it has been begun already."""
        if step in self._versions:
            return None
        self._versions[step] = None
        return len(self._versions) - 1

    async def record(self, step: int, version: int, repeated: Iterable[int] = ()) -> None:
        """Note the version that holds a step's weights, and earlier ones with the same weights."""
        async with self._changed:
            self._versions[step] = version
            self._steps |= dict.fromkeys((*repeated, version), step)
            self._changed.notify_all()

    async def make_due(self, step: int) -> None:
        """Require this step, minus `max_lag`, for all later requests."""
        async with self._changed:
            self._due.append(step)
            self._changed.notify_all()

    async def oldest_version(self) -> int:
        """Return the oldest version that may answer a request made now, as soon as it is known."""
        async with self._changed:
            await self._changed.wait_for(lambda: self._due)
            step = self._due[max(0, len(self._due) - 1 - self._max_lag)]
            while (version := self._versions[step]) is None:
                await self._changed.wait()
            return version

    async def flush(self) -> None:
        """Wait until every step that was begun has its version."""
        async with self._changed:
            await self._changed.wait_for(lambda: None not in self._versions.values())

    async def step_of(self, version: int) -> int | None:
        """Return a version's step, or None if this job did not publish it.

        A host can serve a version before the trainer has recorded it, so this waits for the running publishes.
        """
        async with self._changed:
            running = [step for step, each in self._versions.items() if each is None]
            await self._changed.wait_for(
                lambda: version in self._steps or all(self._versions[step] is not None for step in running)
            )
            return self._steps.get(version)
