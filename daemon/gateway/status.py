"""Report the gateway's status and readiness."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping
from typing import Any, Final, Self

import msgspec

from ...protocol.wire.manifest import CheckResult, Reload
from ...protocol.wire.reports import SettingsReport
from ..client.aio_client import AsyncClient
from ..engines.plugin_protocol import LayoutInfo
from ..ipc.errors import LocalError
from ..ipc.fleet import Turn
from .admission import AdmissionGate, Drain
from .core import planning
from .update.checks.verification import VerificationInfo
from .update.follower import Follower
from .update.switch import MoveInfo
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
    state: str = "idle"
    reasons: list[str] = []
    """Why the stream is not ready: the engine's reasons, the model's and its own, but no other adapter's."""
    hold: int | None = None
    """The version at which the stream is held. A held stream has no lag."""
    settings_problem: str = ""
    """The entry of `reasons` about this stream's declared settings, if any. It affects no other stream."""
    failure: str = ""
    """Why the engine has failed to start, or to load this stream or the model under it. It may still be ready."""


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
    """The confirmed version of the model's own weights."""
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
    """The entry of `reasons` which says that an update is holding all new requests, if any."""
    files_reason: str = ""
    """Why the running or last update needs the files, on a host that rebuilds them on demand."""
    awaits_files: bool = False
    """Whether an update waits for that rebuild."""
    note: str = ""
    """Why the engine has not loaded its next version. This does not make the gateway unready."""
    restarting: bool = False
    """Whether `serve` is starting the engine. Requests then wait as long as they ask to."""
    turn: Turn | None = None
    layout: LayoutInfo | None = None
    """Which tensors are patched, reloaded and unused. None until a plugin has reported it."""
    replicas: int = 1
    """How many data-parallel ranks a request can choose from."""
    check: CheckResult | None = None
    """The results of the engine's own delta checks."""
    settings: dict[str, SettingsReport] = {}
    """By stream, the report on the engine's settings that is sent to the fleet."""
    weight_format: str = ""
    """The format of the model's own weights, if their stream has formats."""
    device_kind: str = ""

    @property
    def faults(self) -> list[str]:
        """The reasons without `holding`, which a publish can cause on every gateway at once."""
        return [reason for reason in self.reasons if reason != self.holding]

    def health(self, query: Mapping[str, str], routed: str = "") -> list[str]:
        """Return the reasons that fail a health check. Its query names a stream, and the states that it waits in.

        `routed` is a router's stream. The router's own check has `held=ok`, and passes while any stream is ready.
        """
        by_stream, accepts_hold = {each.stream: each.reasons for each in self.streams}, query.get("held") == "ok"
        reasons = self.faults
        if routed and accepts_hold and "stream" not in query:
            reasons = min(by_stream.values(), key=len, default=reasons)
        elif (stream := query.get("stream", routed or None)) is not None and self.engine != "none":
            reasons = by_stream.get(stream, [f"this gateway does not serve stream {stream[:80]!r}"])
        is_awaited = self.restarting and query.get("restarting") == "ok"
        return [] if is_awaited else _distinct(*reasons, "" if accepts_hold else self.holding)

    @classmethod
    def of(
        cls, engine: str, engine_url: str, quiesce: bool, gate: AdmissionGate, mover: Updater, staleness: Staleness
    ) -> Self:
        """Return the status of a gateway that has an engine."""
        state, first = gate.state, gate.state.foremost
        streams = [stream_info(follower, mover, staleness) for follower in mover.followers]
        shared = [gate.unserved, *(why for each in streams if not each.adapter for why in each.reasons)]
        turn = mover.turns.turn() if state.model.name and state.model.hold is None else None
        stopping, holding = _STOPPING if gate.stopping else "", _holding(gate, mover, turn)
        named = [each for each, follower in zip(streams, mover.followers, strict=True) if not follower.target.matched]
        reasons = _distinct(*shared, *(why for each in named for why in each.reasons), holding, stopping)
        reasons = _distinct(*(each.settings_problem for each in named), *reasons)
        streams = [
            msgspec.structs.replace(each, reasons=_distinct(each.settings_problem, *shared, *each.reasons, stopping))
            for each in streams
        ]
        updates = [first, state.model, *state.streams.values()]
        return cls(
            ready=not reasons,
            reasons=reasons,
            engine=engine,
            engine_url=engine_url,
            state=first.phase.value,
            commit_mode="quiesce" if quiesce else "in_place",
            update=state.profile.mode,
            applied=AppliedInfo.of(state.model.applied),
            target=next((each.target.version for each in updates if each.target), None),
            active_requests=gate.active,
            last_error=next((each.failure.why for each in updates if each.failure), None),
            streams=streams,
            moves=list(mover.switch.reports),
            stale_modules=sorted({name for worker in state.workers for name in worker.stale}),
            verification=mover.verifier.schedule.info,
            holding=holding,
            files_reason=first.files_reason,
            awaits_files=any(each.awaits_files for each in updates),
            note=mover.delay(),
            restarting=gate.restarting and not gate.stopping,
            turn=turn,
            layout=state.profile.layout,
            check=mover.loader.shared_check.result,
            settings={each.stream: mover.settings.report(each.stream) for each in streams},
            replicas=mover.context.engine.ranks,
            weight_format=state.model.applied.format if state.model.applied else state.model.view.format,
            device_kind=mover.context.engine.device_kind,
        )

    @classmethod
    def member(cls, holds: int, *, stopping: bool = False) -> Self:
        """The status of a host without an engine."""
        return cls(ready=not stopping, reasons=[_STOPPING] if stopping else [], engine="none", holds=holds)


async def is_unpublished(client: AsyncClient, stream: str) -> bool:
    """Return whether a stream has no published version. A daemon without a peer cannot tell, which gives False."""
    with contextlib.suppress(LocalError):
        cluster = await client.cluster_streams()
        if all(each.version is None or each.deleted for each in cluster.streams if each.stream == stream):
            peers = [each for each in await client.peers() if each.connected]
            # A peer's greeting names its versions before their records arrive.
            epochs = (head.epoch for each in peers for head in each.heads if head.stream == stream)
            return bool(peers) and all(epoch <= cluster.deletions.get(stream, -1) for epoch in epochs)
    return False


def _distinct(*reasons: str) -> list[str]:
    return list(dict.fromkeys(filter(None, reasons)))


def _holding(gate: AdmissionGate, mover: Updater, turn: Turn | None) -> str:
    if turn and turn.reload is Reload.ASIDE:
        return "the engine is taking its turn to reload"
    for each in gate.updates.values():
        drains_long = each.drain is Drain.ALL and time.monotonic() > each.began_s + _HOLDING_S
        loads_long = mover.limits.loading_s > mover.limits.stall_s or gate.state.streams[each.stream].awaits_files
        if drains_long if each.closed_s is None else loads_long:
            return f"new requests are held: {gate.delay(each)}"
    return ""


def stream_info(follower: Follower, mover: Updater, staleness: Staleness) -> StreamInfo:
    """Describe a stream, with only its own reasons."""
    stream, status = mover.state.stream(follower.target.stream), follower.view.status
    applied, lag = stream.applied, status.lag if status else 0
    if applied is not None and follower.view.current is not None and follower.view.current > applied.order:
        lag += max(
            1, sum(applied.order < (each.epoch, each.version) <= follower.view.current for each in follower.view.known)
        )
    lag_s = max(status.lag_s if status else 0.0, follower.waiting_s(applied))
    unknown = follower.view.failure and f"its lag is unknown: {follower.view.failure}"
    stale = staleness.reason(lag, lag_s) or (unknown if staleness.versions or staleness.seconds else "")
    if follower.is_outdated(applied):
        stale = f"it lacks version {follower.floor[1]}, with which another host has answered the trainer's update call"
    stale, failure = follower.view.absence or stale, follower.view.absence or follower.view.failure
    if stream.hold is not None:
        lag, lag_s, stale = 0, 0.0, ""
    refusal = None if mover.state.blocked else mover.settings.refusal(stream.name)
    return StreamInfo(
        stream=stream.name,
        adapter=stream.adapter,
        applied=AppliedInfo.of(applied),
        held=sorted(each.version for each in follower.view.held),
        head=status.head.version if status and status.head else None,
        lag=lag,
        lag_s=lag_s,
        hold=stream.hold,
        on_its_way=follower.view.on_its_way(),
        refusal=mover.refusal(follower),
        failure=planning.failure(mover.state, stream),
        state=stream.phase.value,
        settings_problem=refusal.args[0] if refusal else "",
        reasons=stream.reasons(stale if applied else failure, is_blocked=bool(mover.state.blocked)),
    )
