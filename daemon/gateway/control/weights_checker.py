"""Answer SGLang's /weights_checker, which slime and miles call for `--check-weight-update-equal`.

The trainer has the engine copy its tensors, fill them with noise and, after the first update, compare them with the
copy. That shows that the update gave back the same weights, and that it skipped no tensor. Here the copy is a checksum
of each tensor, and no weights change: a verification pass shows instead that the engine holds the version.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Literal

import msgspec
from aiohttp import web

from ....storage.checkpoint.lost_tensors import counted
from ..errors import GatewayError, RouteBlockedError
from ..proxy.request_body import read_call
from ..update.checks.verifier import EngineVerifier
from ..version_policy import Applied


class WeightsCheckFailedError(GatewayError):
    """The engine's weights are not those of the snapshot, or not those of its version."""

    remedy = "if the fleet was not serving --hf-checkpoint when the trainer started, drop --check-weight-update-equal"
    status = 422


class NothingToCompareError(GatewayError):
    """The gateway has no snapshot, or has seen no update since. Another gateway may have both."""

    remedy = "take a snapshot, publish to this stream, and then compare"
    status = 409


class _Call(msgspec.Struct):
    """The body of a /weights_checker call. `selector` is from miles's fork."""

    action: str = "checksum"
    selector: Literal["all", "target", "draft"] = "all"
    skip_tensor_list: list[str] | None = None
    allow_quant_error: bool = False

    def covers(self, name: str) -> bool:
        is_selected = self.selector == "all" or name.startswith("draft") == (self.selector == "draft")
        return is_selected and not any(part in name for part in self.skip_tensor_list or ())


@dataclass(slots=True)
class _Snapshot:
    version: int
    load: object
    checksums: dict[str, list[str]]
    is_used: bool = False
    """Whether the trainer has made a later call, so that it will not ask for this snapshot again."""
    is_reset: bool = False
    """The trainer believes that it has filled the tensors with noise, and no update call has come since."""
    is_compared: bool = False
    passed: tuple[object, str] | None = None
    """The load and call of the last comparison that passed, and its answer, which may have reached only the router."""
    rejection: WeightsCheckFailedError | None = None
    """A failed comparison's error. It stands until the next snapshot or update, even if the engine is repaired."""


class WeightsChecker:
    """Holds the last snapshot. `latest` waits until the engine serves the stream's latest version.

    A pass over the model runs in `tasks`, so it ends even if its caller gives up, and a repeated call joins it.
    """

    def __init__(
        self, verifier: EngineVerifier, stream: str, latest: Callable[[], Awaitable[Applied]], tasks: asyncio.TaskGroup
    ) -> None:
        self._verifier, self._stream, self._latest, self._tasks = verifier, stream, latest, tasks
        self._snapshot: _Snapshot | None = None
        self._pass: tuple[_Call, asyncio.Task[str | Exception]] | None = None

    def updated(self) -> None:
        """Note that an update call has been answered."""
        if self._snapshot and self._snapshot.is_compared:  # its verdict must not reach another job
            self._snapshot = None
        elif self._snapshot:
            self._snapshot.is_used, self._snapshot.is_reset = True, False

    async def handle(self, request: web.Request) -> web.Response:
        """Answer one call. Raises GatewayError."""
        call = await read_call(request, _Call)
        if call.action == "snapshot":
            message = await self._in_pass(call, self._take_snapshot)
        elif call.action == "reset_tensors":
            if self._snapshot and self._snapshot.is_compared:  # this gateway has missed the new job's snapshot
                self._snapshot = None
            self._taken().is_used = self._taken().is_reset = True
            message = "no tensor was changed: the comparison verifies them against the version instead"
        elif call.action == "compare":
            message = await self._in_pass(call, lambda: self._compare(call, self._taken()))
        else:
            raise RouteBlockedError(
                f"{request.path} allows snapshot, reset_tensors and compare, but not {call.action[:40]!r}",
                remedy="get a gateway's checksums from POST /patchswarm/verify?checksums=true",
            )
        return web.json_response({"success": True, "message": message})

    async def _in_pass(self, call: _Call, work: Callable[[], Awaitable[str]]) -> str:
        async def run() -> str | Exception:
            try:
                return await work()
            except Exception as error:  # it is the caller's, and must not end the gateway
                return error

        while self._pass and not self._pass[1].done() and self._pass[0] != call:
            await asyncio.wait([self._pass[1]])
        if self._pass is None or self._pass[1].done():
            self._pass = call, self._tasks.create_task(run())
        if isinstance(outcome := await asyncio.shield(self._pass[1]), Exception):
            raise outcome
        return outcome

    async def _take_snapshot(self) -> str:
        earlier, self._snapshot = self._snapshot, None
        applied = await self._latest()
        if earlier and not earlier.is_used and earlier.load == _load(applied):
            self._snapshot = earlier  # miles gives up after 120 s, and asks again
        else:
            version, ranks = await self._verifier.checksums(self._stream)
            self._snapshot = _Snapshot(version, _load(applied), _by_name(ranks))
        return f"took the checksums of version {self._snapshot.version}"

    def _taken(self) -> _Snapshot:
        if self._snapshot is None:
            raise NothingToCompareError("this gateway has no snapshot of the weights")
        return self._snapshot

    async def _compare(self, call: _Call, snapshot: _Snapshot) -> str:
        if snapshot.rejection:
            raise snapshot.rejection
        applied = await self._latest()
        if applied.version == snapshot.version and snapshot.is_reset:
            raise NothingToCompareError("no update has come since reset_tensors")
        snapshot.is_used = snapshot.is_compared = True
        if snapshot.passed is None or snapshot.passed[0] != (_load(applied), call):
            try:
                snapshot.passed = (_load(applied), call), await self._verdict(call, snapshot)
            except WeightsCheckFailedError as error:
                snapshot.rejection = error
                raise
        return snapshot.passed[1]

    async def _verdict(self, call: _Call, snapshot: _Snapshot) -> str:
        if not (names := list(filter(call.covers, snapshot.checksums))):
            raise NothingToCompareError("the check covers no tensor", remedy="change its selector or its skip list")
        version, replies = await self._verifier.verify(self._stream, checksums=True)
        if wrong := [name for reply in replies for name in reply.mismatched]:
            raise WeightsCheckFailedError(
                f"tensor {wrong[0]!r} in the engine differed from version {version}",
                remedy="the gateway reloads it; run 'patchswarm check' on this host",
            )
        found = _by_name(reply.checksums for reply in replies)
        if changed := [name for name in names if found.get(name) != snapshot.checksums[name]]:
            exact = ", and the comparison allows no quantization error" if call.allow_quant_error else ""
            why = f"version {version} differs from the snapshot of version {snapshot.version} in {counted(changed)}"
            self._verifier.withdraw(why)  # the other hosts may outvote this one
            raise WeightsCheckFailedError(why + exact)
        return f"{len(names)} tensors of version {version} equal the snapshot of version {snapshot.version}"


def _load(applied: Applied) -> object:
    """Return a key for one load of a version. It changes with the version, and after the weights were in doubt."""
    return applied.order, applied.salt


def _by_name(ranks: Iterable[dict[str, str]]) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for rank in ranks:
        for name, checksum in rank.items():
            found.setdefault(name, []).append(checksum)
    return {name: sorted(each) for name, each in found.items()}  # replicas answer in any order
