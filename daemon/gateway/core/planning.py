"""Decide which version a stream loads next, and whether the update needs that version's files.

A *stop* is an intermediate version that the model loads on its way to the newest one.

Invariant: an engine that loads outdated files takes no request until it has the version that was current at the load.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, Literal

import msgspec

from ...engines.plugin_protocol import UNPREPARED
from ...ipc.schemas import Backlog, StreamState, VersionInfo
from ..constraint import Constraint
from ..drivers.base import Load
from ..version_policy import Applied, identity, is_read_at_start, next_version
from .profile import CHECK_REASON
from .state import GatewayState, Stream

_SMALL_BYTES: Final = 1 << 30
_PATCHED_SHARE: Final = 0.9
_FEW_DELTAS_SHARE: Final = 0.01
"""The largest backlog, as a share of the model, that an engine with slow deltas applies instead of reloading.

Deltas are slow if the engine patches less than `_PATCHED_SHARE` of a large model, because each reloads the rest.
"""


def next_target(state: GatewayState, stream: Stream, waiting: Collection[Constraint]) -> VersionInfo | None:
    """Return the version that a stream loads next, among those that this host holds."""
    view, applied, refused = stream.view, stream.applied, state.refusals(stream.name)
    known = [*view.held, view.ahead] if applied and view.ahead and stream.hold is None else view.held
    usable = {(each.epoch, each.version): each for each in reversed(known) if each.manifest not in refused}
    prepares = _must_prepare(state, stream)
    files = [order for order, each in usable.items() if prepares and applied and each.path and order >= applied.order]
    if files or awaits_preparation(state, stream):
        found = usable[min(files)] if files else None  # this update may be empty
    elif stream.hold is not None and (target := view.hold_target):
        found = None if target.manifest in refused or identity(target) == applied else target
    else:
        allowed = [order for order in usable if stream.hold is None or order[1] <= stream.hold]
        order = next_version(applied.order if applied else None, allowed, waiting)
        found = usable[order] if order else None
    return None if found and found.manifest in state.postponed else found


def _must_prepare(state: GatewayState, stream: Stream) -> bool:
    """Return whether a held engine needs files to prepare for relative deltas, which it did not use before."""
    is_held, status = stream.hold is not None and not stream.adapter, stream.view.status
    return is_held and bool(status and not status.files) and state.sums_problem == UNPREPARED


def awaits_preparation(state: GatewayState, stream: Stream) -> bool:
    """Return whether the files that a held engine needs to prepare for relative deltas are being written."""
    applied, view = stream.applied, stream.view
    if not (applied and view.status and _must_prepare(state, stream)):
        return False
    is_ahead = view.current is not None and applied.order > view.current
    return is_ahead or view.status.state in {StreamState.REBUILDING, StreamState.PUBLISHING}


def is_wanted(state: GatewayState, load: Load) -> bool:
    """Return whether a load moves towards the held version or, without a hold, to a newer one.

    A hold can change at any time.
    """
    stream, before, after = state.streams[load.stream], load.before, load.applied
    if before is None or (load.path and load.on_demand and _must_prepare(state, stream)):
        return True
    if stream.hold is None or (before.epoch != after.epoch and after.version != stream.hold):
        return after.order > before.order
    low, high = sorted((before.version, stream.hold))
    return after != before and low <= after.version <= high


def refusal(state: GatewayState, stream: Stream) -> str:
    """Return why the held or else the newest version of a stream on this host was refused, or "".

    A start takes longer than a step, so a failed start is reported even if newer versions have arrived since.
    """
    if target := stream.view.hold_target:
        return state.refusals(stream.name).get(target.manifest, "")
    newest = max(stream.view.held, key=lambda each: (each.epoch, each.version), default=None)
    start = "" if stream.adapter else next(iter(state.failed_starts.values()), "")
    return start if newest is None else state.refusals(stream.name).get(newest.manifest, start)


def failure(state: GatewayState, stream: Stream) -> str:
    """Return why the engine has failed to load a stream's version or the model under it, or to start, or ""."""
    if why := refusal(state, stream):
        return why
    is_due = stream.applied is None or stream.is_behind or stream.hold not in {None, stream.applied.version}
    if is_due and stream.failure and not stream.was_superseded:
        return f"the last update failed: {stream.failure.why}"
    if stream.adapter and state.model.name and state.model.applied is None:
        return failure(state, state.model)
    return state.start_failure


def delta_start(state: GatewayState) -> Applied | None:
    """Return the version from which the daemon should make a delta before it commits the next one, if any."""
    skips_files = state.uses_sums if state.model.view.on_demand else state.profile.may_skip_files
    return state.model.applied if skips_files and state.model.hold is None else None


def next_stop(state: GatewayState, newest: VersionInfo) -> tuple[VersionInfo, Literal["delta", "backlog"] | None]:
    """Return the furthest version for the model's next update, and the daemon's limit that may end it earlier.

    There is no stop while a restart is needed. It might need one too, and hide a later version that does not.
    """
    model, view = state.model, state.model.view
    if state.needed_restart() or model.applied is None or state.profile.delta_problem:
        return newest, None
    goal = model.goal if model.catches_up else None
    if state.uses_sums:
        if goal and (order := identity(goal).order) < identity(newest).order:  # a later one may need a restart
            return view.find(order) or msgspec.structs.replace(goal, path=None, on_demand=False), "delta"
        return newest, "delta"
    if state.loads_without_stop or model.hold is not None or (goal and not view.limits_deltas):
        return newest, None
    if not view.on_demand:
        return newest, "delta"
    return view.logged_stop(model.applied, newest), None if _may_grow(state) else "backlog"


def _may_grow(state: GatewayState) -> bool:
    """Whether a delta that needs files may exceed the automatic size limit, because each stop would cost a rebuild."""
    return state.loses_ground and not state.model.view.limits_deltas


def may_stop(state: GatewayState, stop: VersionInfo, reason: str) -> bool:
    """Return whether to load the files of an intermediate version, which are needed for this reason."""
    if not (stop.path or stop.on_demand) or stop.manifest == state.not_held or state.model.hold is not None:
        return False
    return reason == CHECK_REASON or not state.uses_sums or not (state.loads_without_stop or _may_grow(state))


def only_weights_change(backlog: Backlog) -> bool:
    """Return whether there are pending steps, and an engine can take them all without a restart."""
    changed = backlog.changed_files
    is_behind = backlog.start.manifest != backlog.end.manifest
    return is_behind and changed is not None and not any(map(is_read_at_start, changed))


def takes_relative(state: GatewayState, *, has_plugin: bool) -> bool:
    """Return whether the engine is expected to take relative deltas after its next load."""
    return state.profile.mode != "full" and (has_plugin if state.took_relative is None else state.took_relative)


def may_reload_behind(state: GatewayState) -> bool:
    """Return whether a running engine without weights may load older files.

    A failed delta rules this out, because it may fail again.
    """
    has_plugin = bool(state.workers) and all(each.relative or each.relative_problem for each in state.workers)
    is_hindered = state.needed_restart() or state.model.failed_moves
    return has_plugin and not is_hindered and takes_relative(state, has_plugin=True)


def old_files_will_do(state: GatewayState, backlog: Backlog) -> bool:
    """Return whether an engine that takes relative deltas should load the start of a backlog, and then catch up.

    After a mismatch, the files or a patch may be at fault. A rebuild finds that out, because it hashes every byte.
    """
    if state.mismatches or state.sums_fault or state.model.missed_goal:
        return False
    layout, status = state.profile.layout, state.model.view.status
    is_far = status and status.files and status.files.pending_bytes > _FEW_DELTAS_SHARE * backlog.end.size_bytes
    is_slow = layout and layout.total_bytes > max(_SMALL_BYTES, layout.patched_bytes / _PATCHED_SHARE)
    return can_follow(state, backlog) and not (is_far and is_slow)


def can_follow(state: GatewayState, backlog: Backlog) -> bool:
    """Return whether deltas can take the engine through a backlog."""
    ends = backlog.start.manifest, backlog.end.manifest
    return only_weights_change(backlog) and state.refusals(backlog.end.stream).keys().isdisjoint(ends)
