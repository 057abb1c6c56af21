"""Collect the doubts of all hosts about their slots, and have the slots hashed when the engine differs from them.

Invariant: after a mismatch between the engine and a slot, every host hashes its slots before the model is loaded from
them again, because either side may be the damaged one. Only the reload after a failed delta goes ahead without that,
if the gateway lacks the permission.

Locking: this module takes no lock of its own, and its callers may hold the engine lock. `watch` is one task per stream,
and can withdraw a version at any await of an update.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

import structlog

from ....client.errors import ForbiddenError, LocalError
from ....client.schemas import VersionInfo
from ...errors import GroupNotReadyError
from ..context import UpdateContext
from ..follower import Follower
from ..serving import ServingState

_log: Final = structlog.get_logger(__name__)


class SlotHealth:
    """Tracks whether the files that the engine loads from can be trusted, on all of its hosts."""

    def __init__(self, context: UpdateContext, serving: ServingState) -> None:
        self._gate, self._group, self._watch_s = context.gate, context.group, context.watch_s
        self._serving = serving
        self.suspect = False
        """Whether the slots must be hashed before the next load of the model."""
        self._group.on_voided = self._voided

    async def watch(self, follower: Follower) -> None:
        """Poll the group's other hosts for doubts, until cancelled."""
        while True:
            await self.ask_group(follower)
            await asyncio.sleep(self._watch_s)

    async def ask_group(self, follower: Follower) -> None:
        """Fetch the doubts of the group's other hosts, and forget the weights that they concern."""
        for member, doubts in (await self._group.doubts(follower.target.stream)).items():
            follower.doubts.heard(member, doubts)
        self._serving.check_doubts()

    async def latest_doubts(self, follower: Follower) -> frozenset[str]:
        """Return all doubts so far. If a lease that is held now is released in good order, they do not concern it."""
        with contextlib.suppress(LocalError):  # a doubt that is missed here costs another reload
            await follower.look()
        await self.ask_group(follower)
        return follower.doubts.known()

    def mismatch(self, why: str) -> None:
        """Stop serving the model, whose weights differ from a slot, and suspect the slots too."""
        self.suspect = True
        self._serving.distrust(self._serving.model.target, why)

    async def repair_if_suspect(self, version: VersionInfo) -> None:
        """Have suspect slots hashed and repaired. Raises GroupNotReadyError or LocalError."""
        if self.suspect:
            await self._group.repair(version)
            self.suspect = False

    async def finds_damage(self, follower: Follower, version: VersionInfo) -> bool:
        """Have the slots hashed, so that a reload does not copy damage from them. Return whether it still might."""
        before = follower.doubts.known()
        try:
            await self._group.repair(version)
        except (GroupNotReadyError, LocalError) as error:
            _log.warning("slots not hashed before the reload", version=version.version, reason=str(error))
            if not isinstance(error, ForbiddenError):  # without the permission, no later try would do better
                self.suspect = True
                return True
        return bool(await self.latest_doubts(follower) - before)

    def _voided(self, stream: str, version: int) -> None:
        """Forget a version whose lease turns out to have been voided while the daemon could not be asked."""
        for follower in self._serving.followers:
            if follower.target.stream == stream and self._gate.applied(stream):
                self._serving.distrust(follower.target, f"the files of version {version} changed while they were read")
