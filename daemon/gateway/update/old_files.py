"""Decide whether an engine loads the files as they are and catches up by deltas, or has them rebuilt first.

Invariant: an engine that loads files which are behind takes no request until it has the version that was current then.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from ...client.errors import LocalError
from ...client.schemas import Backlog, VersionInfo
from ..core import events
from ..errors import GroupNotReadyError
from ..version_policy import identity
from .context import UpdateContext
from .startup_files import is_read_at_start

_GROUP_S: Final = 3.0
"""How long the engine's other hosts get to commit a version that has arrived during the load."""
_SMALL_BYTES: Final = 1 << 30
_PATCHED_SHARE: Final = 0.9
_FEW_DELTAS_SHARE: Final = 0.01
"""An engine that patches less than the first share of a large model reloads the rest in every delta. It catches up only
by patches of the second share."""


def only_weights_change(backlog: Backlog) -> bool:
    """Return whether there are pending steps, and an engine can take them all without a restart."""
    changed = backlog.changed_files
    is_behind = backlog.start.manifest != backlog.end.manifest
    return is_behind and changed is not None and not any(map(is_read_at_start, changed))


class OldFiles:
    """What one engine has shown about catching up."""

    def __init__(self, context: UpdateContext) -> None:
        self._context, self._state = context, context.gate.state
        self.took_relative: bool | None = None
        """Whether the engine could take relative deltas at its last update. It outlasts the engine's process."""

    def takes_relative(self, *, has_plugin: bool) -> bool:
        """Return whether the engine is expected to take relative deltas after its next load."""
        return self._context.loader.mode != "full" and (
            has_plugin if self.took_relative is None else self.took_relative
        )

    def will_do(self, backlog: Backlog) -> bool:
        """Return whether such an engine should load the start of a backlog.

        After a mismatch, the files or a patch may be at fault. A rebuild finds that out, because it hashes every byte.
        """
        state, layout, status = self._state, self._context.loader.layout, self._context.model.status
        if state.mismatches or state.sums_fault or state.model.missed_goal:
            return False
        is_far = status and status.files and status.files.pending_bytes > _FEW_DELTAS_SHARE * backlog.end.size_bytes
        is_slow = (
            layout and layout.total_bytes > _SMALL_BYTES and layout.patched_bytes < _PATCHED_SHARE * layout.total_bytes
        )
        return self._is_open(backlog) and not (is_far and is_slow)

    def _is_open(self, backlog: Backlog) -> bool:
        refused = self._state.refusals(backlog.end.stream)
        return only_weights_change(backlog) and not (
            backlog.start.manifest in refused or backlog.end.manifest in refused
        )

    async def for_reload(self, version: VersionInfo) -> VersionInfo | None:
        """Return the files to load on the way to a pending version, or None to have that rebuilt. Raises LocalError."""
        workers = self._state.workers
        has_plugin = bool(workers) and all(each.relative or each.relative_problem for each in workers)
        if self._state.model.failed_moves or not (has_plugin and self.takes_relative(has_plugin=True)):
            return None  # the delta that has failed may fail again
        backlog = await self._context.model.backlog()
        is_usable = backlog and self.will_do(backlog) and identity(backlog.start).order < identity(version).order
        return backlog.start if backlog and is_usable else None

    async def aim(self, least: VersionInfo) -> None:
        """Admit no request before the engine has `least` and, if that goes well, the steps that have arrived since."""
        context, goal = self._context, least
        with contextlib.suppress(LocalError, GroupNotReadyError, TimeoutError):
            backlog = await context.model.backlog(least.version) if context.uses_sums(context.model) else None
            if backlog and backlog.start.manifest == least.manifest and self._is_open(backlog):
                async with asyncio.timeout(_GROUP_S):
                    await context.group.until_committed(backlog.end)
                goal = backlog.end
        context.gate.dispatch(events.aimed(goal, identity(least).order))
