"""Report the gateway's status and readiness."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any, Final, Self

import msgspec

from ..client.fleet import Turn
from ..engines.plugin_protocol import LayoutInfo
from .admission import AdmissionGate, Drain
from .update.checks.verification import VerificationInfo
from .update.follower import Follower
from .update.updater import Updater
from .version_policy import Applied, Staleness

_STOPPING: Final = "the gateway is stopping"
_HOLDING_S: Final = 2.0
"""How long a drain may hold all new requests before the gateway is not ready."""


class AppliedInfo(msgspec.Struct, frozen=True):
    """Weights that the engine has confirmed."""

    epoch: int
    version: int
    label: str
    manifest: str

    @classmethod
    def of(cls, applied: Applied | None) -> Self | None:
        """Convert the gate's record of a version."""
        return None if applied is None else cls(applied.epoch, applied.version, applied.label, applied.manifest)


class StreamInfo(msgspec.Struct, frozen=True, kw_only=True):
    """One stream and how far behind its head the engine is."""

    stream: str
    adapter: str
    applied: AppliedInfo | None
    held: list[int]
    """Versions that the local daemon can lease out."""
    head: int | None
    lag: int
    lag_s: float
    on_its_way: dict[str, Any] | None
    refusal: str = ""
    """Why the newest held version cannot be loaded."""


class MoveInfo(msgspec.Struct, frozen=True):
    """One weight update, with the seconds spent in each phase."""

    stream: str
    version: int
    loads: int
    held_s: float
    drained_s: float
    paused_s: float
    method: str = "full"
    """"delta", "full", "adapter", or "start" if the engine started on this version."""
    reason: str = ""
    prepared_s: float = 0.0
    checked: bool = False
    """The delta was compared with a full reload, which the pause includes."""
    relative: bool = False
    """The delta had steps instead of values, and was checked against the signed sums."""
    files_reason: str = ""
    """Why the update needed the files, on a host that rebuilds them on demand."""


class Status(msgspec.Struct, frozen=True, kw_only=True):
    """The body of GET /patchswarm/status. GET /server_info adds the engine's fields."""

    ready: bool
    reasons: list[str]
    engine: str
    engine_url: str = ""
    state: str = "idle"
    commit_mode: str = ""
    update: str = ""
    applied: AppliedInfo | None = None
    """Of the model's own weights."""
    target: int | None = None
    active_requests: int = 0
    last_error: str | None = None
    streams: list[StreamInfo] = []
    moves: list[MoveInfo] = []
    stale_modules: list[str] = []
    """Modules that patching left different from a full reload. Their weights are reloaded in every update."""
    holds: int = 0
    """Versions held for the leader of a group."""
    verification: VerificationInfo | None = None
    holding: str = ""
    """The one of `reasons` that says that an update holds all new requests, if there is one."""
    files_reason: str = ""
    """Why the running or last update needs the files, on a host that rebuilds them on demand."""
    awaits_files: bool = False
    """Whether an update waits for that rebuild."""
    note: str = ""
    """What keeps the engine from its next version. It does not make the gateway unready."""
    restarting: bool = False
    """Whether `serve` is starting the engine. Requests then wait as long as they ask to."""
    turn: Turn | None = None
    layout: LayoutInfo | None = None
    """What is patched, reloaded and unused. None until a plugin has reported it."""
    replicas: int = 1
    """How many data-parallel ranks a request can choose from."""

    @property
    def faults(self) -> list[str]:
        """The reasons without `holding`, which a publish can cause on every gateway at once."""
        return [reason for reason in self.reasons if reason != self.holding]

    def health(self, query: Mapping[str, str]) -> list[str]:
        """Return the reasons that fail a health check. Its query names the states in which it accepts waiting."""
        if self.restarting and query.get("restarting") == "ok":
            return []
        return self.faults if query.get("held") == "ok" else self.reasons

    @classmethod
    def of(
        cls, engine: str, engine_url: str, quiesce: bool, gate: AdmissionGate, mover: Updater, staleness: Staleness
    ) -> Self:
        """The status of a gateway before an engine."""
        followers, attempts, state = mover.serving.followers, mover.attempts, mover.context.machine.state
        streams = [_stream(follower, gate, attempts.refusal(follower)) for follower in followers]
        reasons = [gate.blocked] if gate.blocked else []
        for follower, info in zip(followers, streams, strict=True):
            reasons += _reasons(follower, info, staleness)
        if attempts.failure and (reasons or state == "error"):
            reasons.append(f"the last update failed: {attempts.failure}")
        if mover.switch.awaits_files and reasons:
            reasons.append("the files are being rebuilt")
        holding = _holding(gate)
        if gate.update and mover.limits.loading_s > mover.limits.stall_s:
            holding = f"new requests are held: {gate.delay}"
        reasons += filter(None, [holding, _STOPPING if gate.stopping else ""])
        return cls(
            ready=not reasons,
            reasons=reasons,
            engine=engine,
            engine_url=engine_url,
            state=state.value,
            commit_mode="quiesce" if quiesce else "in_place",
            update=mover.loader.mode,
            applied=next((info.applied for info in streams if not info.adapter), None),
            target=attempts.target.version if attempts.target else None,
            active_requests=gate.active,
            last_error=attempts.failure or None,
            streams=streams,
            moves=[MoveInfo(**asdict(report)) for report in mover.switch.reports],
            stale_modules=mover.monitor.stale_modules,
            verification=mover.verifier.schedule.info,
            holding=holding,
            files_reason=mover.switch.files_reason,
            awaits_files=mover.switch.awaits_files,
            note=mover.serving.delay,
            restarting=gate.restarting and not gate.stopping,
            turn=mover.serving.turn(),
            layout=mover.loader.layout,
            replicas=getattr(mover.context.engine, "ranks", 1),  # a driver that was written for a release may lack it
        )

    @classmethod
    def member(cls, holds: int, *, stopping: bool = False) -> Self:
        """The status of a host without an engine."""
        return cls(ready=not stopping, reasons=[_STOPPING] if stopping else [], engine="none", holds=holds)


def _holding(gate: AdmissionGate) -> str:
    update = gate.update
    if update and update.draining and update.drain is Drain.ALL and time.monotonic() > update.began_s + _HOLDING_S:
        return f"new requests are held: {gate.delay}"
    return ""


def _stream(follower: Follower, gate: AdmissionGate, refusal: str) -> StreamInfo:
    applied, status = gate.applied(follower.target.stream), follower.status
    behind_here = 0
    if applied is not None and follower.current is not None and follower.current > applied.order:
        behind_here = max(1, follower.current[1] - applied.version)
    return StreamInfo(
        stream=follower.target.stream,
        adapter=follower.target.adapter,
        applied=AppliedInfo.of(applied),
        held=sorted(each.version for each in follower.held),
        head=status.head.version if status and status.head else None,
        lag=(status.lag if status else 0) + behind_here,
        lag_s=max(status.lag_s if status else 0.0, follower.waiting_s(applied)),
        on_its_way=follower.on_its_way(),
        refusal=refusal,
    )


def _reasons(follower: Follower, info: StreamInfo, staleness: Staleness) -> list[str]:
    name = f"stream {info.stream}"
    if info.applied is None:
        return [f"{name}: no weights confirmed yet" + (f" ({follower.failure})" if follower.failure else "")]
    stale = staleness.reason(info.lag, info.lag_s)
    if stale is not None:
        return [f"{name}: {stale}"]
    if follower.failure and (staleness.versions or staleness.seconds):
        return [f"{name}: its lag is unknown: {follower.failure}"]
    return []
