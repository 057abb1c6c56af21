"""Collect all hosts' doubts about their slots, and withdraw affected labels unless the sums can check them."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from typing import Final

import structlog

from ....ipc.errors import ForbiddenError, LocalError
from ....ipc.schemas import Doubt, VersionInfo
from ...core import events
from ...errors import EngineUnavailableError, GroupNotReadyError
from ...version_policy import identity, is_read_at_start
from ..context import UpdateContext
from ..follower import Follower

_log: Final = structlog.get_logger(__name__)


class SlotHealth:
    """Tracks doubts about the engine's source files. It takes no lock, so it can withdraw a label during an update."""

    def __init__(self, context: UpdateContext) -> None:
        self._context, self._gate, self._group = context, context.gate, context.group
        self._group.on_voided = self._voided
        self.is_as_loaded = False
        """Whether the model is unchanged since its last full load, with no delta and no check against the sums."""

    def label(
        self,
        version: VersionInfo,
        path: str | None,
        doubts: frozenset[str] = frozenset(),
        *,
        by_delta: bool = False,
        name: str = "",
    ) -> None:
        """Label a stream with a version that the engine has confirmed. `doubts` were known before it was loaded.

        An adapter's version has `name` in the engine.
        """
        follower, applied = self._context.followers[version.stream], replace(identity(version), name=name)
        self._cut_retired(follower)  # before the doubts count as cleared
        if not follower.target.adapter:
            self.is_as_loaded = not by_delta
        if self._gate.state.doubters and not follower.target.adapter:
            self._gate.cut_all(EngineUnavailableError("weights in doubt were replaced before they could be checked"))
        repaired = follower.doubts.clear(doubts)
        self._gate.dispatch(events.confirmed(version.stream, applied, path, by_delta=by_delta, repaired=repaired))
        self.check_doubts()

    def check_doubts(self) -> None:
        """Mark weights as unknown if they may come from bytes found to be wrong, unless the sums can check them."""
        awaits_sums = False
        for stream, follower in self._context.followers.items():
            known = self._gate.state.streams[stream]
            if (applied := known.applied) and (doubt := follower.doubts.against(applied)):
                if self.may_clear and not known.adapter and all(map(_is_summed, follower.doubts.all_against(applied))):
                    awaits_sums = True
                    continue
                why = f"version {applied.version} is in doubt: {doubt.reason}"
                self._gate.dispatch(events.lost(stream, why, flush=not known.adapter))
            elif known.adapter and not (applied or known.lost) and follower.doubts.known():
                self._gate.dispatch(events.lost(stream, "the version that the engine has may be in doubt"))
            self._cut_retired(follower)
        self._gate.dispatch(events.doubted("daemon", is_open=awaits_sums))

    def _cut_retired(self, follower: Follower) -> None:
        """End the requests that still run on a version of an adapter that is in doubt."""
        if follower.target.adapter and follower.doubts.known():
            for each in self._gate.running:
                if (used := each.uses.get(follower.target.stream)) and (doubt := follower.doubts.against(used)):
                    self._gate.cut(
                        [each], EngineUnavailableError(f"version {used.version} is in doubt: {doubt.reason}")
                    )

    @property
    def may_clear(self) -> bool:
        """Whether the engine's workers can check their weights against a doubt."""
        workers = self._gate.state.workers
        return bool(workers) and all(worker.clears_doubts for worker in workers)

    async def has_new_doubt(self, follower: Follower, known: frozenset[str]) -> bool:
        """Return whether a daemon may have refused a delta only for a doubt that the sums can clear."""
        if follower.target.adapter or not (self.may_clear and self._gate.state.model.applied):
            return False
        return bool(await self.latest_doubts(follower) - known)

    async def watch(self, follower: Follower) -> None:
        """Poll the group's other hosts for doubts, until cancelled."""
        while self._group.has_members:
            await self.ask_group(follower)
            await asyncio.sleep(self._context.watch_s)

    async def ask_group(self, follower: Follower) -> None:
        """Fetch the doubts of the group's other hosts, and forget the weights that they concern."""
        for member, doubts in (await self._group.doubts(follower.target.stream)).items():
            follower.doubts.heard(member, doubts)
        self.check_doubts()

    async def latest_doubts(self, follower: Follower) -> frozenset[str]:
        """Return all doubts so far.

        If a lease that is held now is released successfully, they do not affect its files.
        """
        with contextlib.suppress(LocalError):  # a doubt that is missed here costs another reload
            await follower.look()
        await self.ask_group(follower)
        return follower.doubts.known()

    async def repair_if_suspect(self, version: VersionInfo) -> None:
        """Have the slots hashed and repaired after a mismatch with them. Raises GroupNotReadyError or LocalError."""
        if "files" in self._gate.state.mismatches:
            await self._group.repair(version)
            self._gate.dispatch(events.compared("files"))
        if "source" in self._gate.state.mismatches:  # the files are about to be believed over another check
            with contextlib.suppress(ForbiddenError):
                await self._group.repair(version)
            self._gate.dispatch(events.compared("source"))

    async def finds_damage(self, follower: Follower, version: VersionInfo) -> bool:
        """Have the slots hashed, so that a reload does not copy damage from them.

        Return whether a reload might still copy damage.
        """
        before = follower.doubts.known()
        try:
            async with asyncio.timeout(self._context.limits.load_s):  # a later try has no limit, and no pause
                await follower.unless_silent(self._group.repair(version))
        except (GroupNotReadyError, LocalError, TimeoutError) as error:
            _log.warning(
                "cannot verify the slots before the reload", version=version.version, reason=str(error) or "timeout"
            )
            if not isinstance(error, ForbiddenError):  # without the permission, no later try would do better
                self._gate.dispatch(events.compared("files", f"the engine differs from version {version.version}"))
                return True
        await follower.glance()
        await self.ask_group(follower)
        return bool(follower.doubts.known() - before)

    def _voided(self, stream: str, version: int) -> None:
        """Mark the weights as unknown, because their lease was voided while the daemon was unreachable."""
        if self._gate.applied(stream):
            why = f"the files of version {version} changed while they were read"
            self._gate.dispatch(events.lost(stream, why, flush=True))


def _is_summed(doubt: Doubt) -> bool:
    """Return whether a doubt concerns only weights.

    The sums do not cover the files that an engine reads at start-up.
    """
    return doubt.files is not None and not any(map(is_read_at_start, doubt.files))
