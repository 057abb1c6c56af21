"""Keep a router's record of the trainer's pause, and apply it to every gateway. See `gateway.control.pause_state`.

A gateway of an earlier release cannot read the record, and others may be unable to check it. These get the trainer's
call again.

Invariant: whoever holds a signed record can bring the fleet to it. The router knows no token, so it signs a record only
for a caller whose credentials most gateways have accepted.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import statistics
import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated, Final

import msgspec
import structlog
from aiohttp import web

from ...protocol.errors import ProtocolError
from ...protocol.ids import digest
from ...protocol.wire.control import PauseMode, PauseState, peek_pause
from ..gateway.access import CREDENTIALS
from ..gateway.control.generation_control import pause_mode
from ..gateway.control.pause_state import PAUSE_CALL_HEADER, PauseFile, left_s, now_ms
from ..gateway.errors import InvalidRequestError
from ..gateway.version_policy import Order
from ..runtime.threads import within
from .caller import Caller
from .fan_out import FanOut, Replies, Reply, Target

_log: Final = structlog.get_logger(__name__)

ROUND_S: Final = 0.5
_ASK_S: Final = 3.0
_READ_S: Final = 1.0
"""How long a call waits to learn of a pause record that another router has issued."""
_READERS: Final = 3
_PAUSE_S: Final = 300.0
"""How long a pause lasts if the gateways do not say."""


class _Answer(msgspec.Struct):
    timeout_s: Annotated[float, msgspec.Meta(gt=0)] = _PAUSE_S


@dataclass(frozen=True, slots=True)
class _Call:
    state: PauseState
    request: web.Request
    headers: Mapping[str, str]


@dataclass(slots=True)
class _Gateway:
    """The router's knowledge of one gateway's pause state."""

    seen_s: float
    reads_records: bool | None = None
    """Whether the gateway understands pause records, or None until it has answered a health check."""
    serial: int = 0
    """The serial of the last pause record or call that the gateway has answered."""
    may_hold: bool = False
    """Whether the gateway may be paused, because a pause was sent since the last resume that it confirmed."""


class FleetPause:
    """The state that all gateways converge to. `lifetime` runs its task."""

    def __init__(self, gateways: Callable[[], Mapping[str, Target]], fan_out: FanOut, caller: Caller) -> None:
        self._targets = gateways
        self._fan_out = fan_out
        self._caller = caller
        self._file = PauseFile(caller.daemon.socket if caller.daemon else None, f"router {caller.stream}")
        self._state: PauseState | None = None
        self._call: _Call | None = None
        """The trainer's last call, if this process has passed it on."""
        self._credentials: list[bytes] = []
        """The digests of the last credentials that most gateways accepted."""
        self._gateways: dict[str, _Gateway] = {}
        self._issuing = asyncio.Lock()
        self._serial = 0
        self._commands = 0
        self._timeout_s = _PAUSE_S
        with contextlib.suppress(ProtocolError):
            record = self._file.read().record
            self._adopt(peek_pause(record), record)

    @property
    def _current(self) -> PauseState | None:
        """The pause state, or None if there is none or it has expired, so that the gateways have resumed."""
        return self._state if self._state and left_s(self._state, self._timeout_s) > 0 else None

    def admits(self, name: str) -> bool:
        """Return whether a gateway agrees with the fleet's pause state, so that it may get requests."""
        state, gateway = self._current, self._gateways.get(name) or _Gateway(0)
        if state is None:
            return True
        if gateway.reads_records:
            # Requests lack the record if an earlier release printed HAProxy's configuration.
            is_own_pause = state.mode and self._call and self._call.state.serial == state.serial
            return not is_own_pause or gateway.serial >= state.serial
        return (gateway.may_hold and gateway.serial == state.serial) if state.mode else not gateway.may_hold

    def _adopt(self, state: PauseState, record: str) -> None:
        self._serial = max(self._serial, state.serial)
        if self._state is None or state.order >= self._state.order:
            self._state, self._caller.pause = state, record
            self._file.write(record, "", left_s(state, self._timeout_s))

    # -- the trainer's calls ----------------------------------------------------------------------------------

    def knows(self, request: web.Request) -> bool:
        """Return whether most gateways have accepted the caller's credentials."""
        return _credentials(request) == self._credentials

    def count_votes(self, request: web.Request, replies: Replies) -> None:
        """Remember the caller's credentials if most gateways have accepted them."""
        if replies.accepted and not replies.is_outvoted:
            self._credentials = _credentials(request)

    async def command(self, request: web.Request, floor: Order | None, *, pause: bool) -> Replies:
        """Pass a pause or a resume on. It becomes the fleet's state if a gateway accepts it from a known caller."""
        mode: PauseMode = ""
        if pause:
            try:
                mode = await pause_mode(request)
            except InvalidRequestError:  # the gateways answer it, after they have checked the caller
                return await self._fan_out.command(request)
        is_known = self.knows(request)
        key = self._caller.signed_key if is_known else b""  # without it, the record only puts the calls in order
        async with self._issuing:
            await self._read()
            self._serial = max(self._serial + 1, now_ms())
            if (last := self._current) and last.floor:
                floor = max(floor or last.floor, last.floor)
            state = PauseState(key, self._caller.stream, mode, self._serial, now_ms(), floor)
        headers = {PAUSE_CALL_HEADER: self._caller.sign_pause(state)}
        if floor and not pause:
            headers["X-Weight-Version-Min"] = str(floor[1])
        call = _Call(state, request, headers)
        self._commands += 1
        try:
            replies = await self._fan_out.command(request, headers)
        finally:
            self._commands -= 1
        self.count_votes(request, replies)
        if replies.is_rejected and not pause and self.knows(request):  # a signed pause needs a signed resume
            self._credentials = []
        if replies.accepted and (is_known or not replies.is_outvoted):
            if pause:
                self._timeout_s = statistics.median_low(  # one gateway must not decide for all
                    (each.decode(_Answer) or _Answer()).timeout_s for each in replies.accepted.values()
                )
            for name, reply in (dict.fromkeys(replies.silent) | replies.refused | replies.accepted).items():
                self._note(name, state, reply)
            if self._state is None or state.serial >= self._state.serial:
                self._call = call
                self._issue(msgspec.structs.replace(state, renewed_ms=max(now_ms(), state.renewed_ms + 1)))
            if not is_known:  # the signed record must outlive this router
                await self._exchange_with(replies.accepted)
        return replies

    def renew(self, floor: Order | None) -> None:
        """Keep the state from expiring, because the trainer has called, and note the version of its last update."""
        if state := self._current:
            renewed_ms = max(now_ms(), state.renewed_ms + 1)
            self._issue(msgspec.structs.replace(state, renewed_ms=renewed_ms, floor=floor or state.floor))

    async def keep_renewed(self) -> None:
        """Renew until cancelled, for a call that takes long."""
        while True:
            await asyncio.sleep(max(left_s(state, self._timeout_s) / 4, 0.05) if (state := self._current) else ROUND_S)
            self.renew(None)

    def _issue(self, state: PauseState) -> None:
        state = msgspec.structs.replace(state, router=self._caller.signed_key)
        self._adopt(state, self._caller.sign_pause(state))

    def _note(self, name: str, state: PauseState, reply: Reply | None) -> None:
        gateway = self._gateways.setdefault(name, _Gateway(time.monotonic()))
        if reply is None or reply.status >= 500:
            gateway.may_hold |= bool(state.mode)
        else:
            gateway.serial = state.serial
            gateway.may_hold = bool(state.mode) if reply.ok else gateway.may_hold and not state.mode

    async def _read(self) -> None:
        """Learn the latest serial, so that a call outranks earlier ones even if their router's clock is ahead."""
        targets = self._targets()
        names = [name for name, each in self._gateways.items() if each.reads_records and name in targets]
        names = [name for name in names if targets[name].listed] or names or list(targets)
        await self._exchange_with(random.sample(names, min(len(names), _READERS)))

    async def _exchange_with(self, names: Iterable[str]) -> None:
        targets = self._targets()
        exchanges = (self._exchange(name, targets[name]) for name in names if name in targets)
        await within(_READ_S, asyncio.gather(*exchanges))

    # -- converging -------------------------------------------------------------------------------------------

    async def lifetime(self, _app: web.Application) -> AsyncIterator[None]:
        """Converge while the application runs."""
        task = asyncio.create_task(self._run())
        yield
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
        await self._file.until_saved()

    async def _run(self) -> None:
        """In each round, visit the gateways that are new or behind, and one more to learn of other routers' records."""
        visits: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as tasks:
            while True:
                targets, now_s = self._targets(), time.monotonic()
                for name in targets:
                    self._gateways.setdefault(name, _Gateway(now_s)).seen_s = now_s
                self._gateways = {k: v for k, v in self._gateways.items() if now_s - v.seen_s <= self._timeout_s}
                visits = {name: task for name, task in visits.items() if not task.done()}
                due = {name for name in targets if self._gateways[name].reads_records is None or self._is_behind(name)}
                for name in due.union(random.sample(list(targets), min(len(targets), 1))) - visits.keys():
                    if not self._commands:
                        visits[name] = tasks.create_task(self._visit(name, targets[name]))
                await asyncio.sleep(ROUND_S)

    def _is_behind(self, name: str) -> bool:
        state, gateway = self._current, self._gateways.get(name)
        if state is None or gateway is None or gateway.serial >= state.serial:
            return False
        can_repeat = self._call is not None and self._call.state.serial == state.serial
        return bool(gateway.reads_records or (can_repeat and (state.mode or gateway.may_hold)))

    async def _visit(self, name: str, target: Target) -> None:
        reply = await within(_ASK_S, self._exchange(name, target))
        call, state = self._call, self._current
        if (
            reply
            and call
            and state
            and call.state.serial == state.serial
            and self._is_behind(name)
            and not self._commands
        ):
            reply = await within(10 * _ASK_S, self._fan_out.repeat(target, call.request, call.headers))
            self._note(name, call.state, reply)

    async def _exchange(self, name: str, target: Target) -> Reply | None:
        """Give a gateway this router's record, and take the gateway's if that is newer."""
        if (reply := await self._fan_out.check(target, {})) is None:
            return None
        gateway = self._gateways.setdefault(name, _Gateway(time.monotonic()))
        gateway.reads_records = bool(reply.pause)
        if gateway.reads_records:
            gateway.serial = 0
            try:
                state = peek_pause(reply.pause)
                gateway.serial = state.serial
                is_newer = self._state is None or state.order > self._state.order
                if is_newer and state.stream == self._caller.stream and left_s(state, self._timeout_s) > 0:
                    self._adopt(await self._caller.verify_pause(reply.pause), reply.pause)
            except ProtocolError as error:
                _log.debug(
                    "ignoring a gateway's pause record that cannot be verified",
                    url=target.worker.url,
                    reason=str(error),
                )
        return reply


def _credentials(request: web.Request) -> list[bytes]:
    """Return digests of the caller's credentials, so that comparing them leaks nothing through timing."""
    return [digest(request.headers.get(name, "").encode(errors="replace")) for name in CREDENTIALS]
