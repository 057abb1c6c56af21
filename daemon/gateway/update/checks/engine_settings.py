"""Read the engine's settings, and refuse the requests of each stream whose binding declaration they contradict.

Invariant: a request is judged at its admission, by the newest declaration that the gateway knows, and by what was read
since the engine could last have been replaced. A refusal is no fault of the engine: updates go on, so that it can serve
as soon as the declaration changes, and so do the other streams.

Locking: none. A reading is abandoned when the engine may have been replaced.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from typing import Final

import structlog

from .....protocol.backoff import doubled
from .....protocol.wire.reports import MAX_TEXT, SettingsReport, declaration_id
from ....ipc.actual_settings import ActualSettings
from ....ipc.engine_settings import Declaration, Value
from ....runtime.threads import first
from ...core.state import Fault
from ...drivers.base import EngineError, EngineRefusedError
from ...errors import EngineSettingsError
from ...version_policy import Order
from ..context import UpdateContext
from .settings_leader import SettingsLeader

_log: Final = structlog.get_logger(__name__)

_SETTLE_S: Final = 3.0
"""The time within which `serve` plans a restart, if a restart would resolve a contradiction."""
_READ_S: Final = 30.0
"""How long a request waits for the engine's settings to be read. vLLM's first answer takes seconds."""
_BROKEN_S: Final = 300.0
"""How long reads must fail before the settings count as unreadable. vLLM's route always fails without pip and uv."""
_MAX_RETRY_S: Final = 15.0
_MESSAGES: Final = {
    "refused": "refusing the stream's requests",
    "differs": "the engine's settings are not the declared ones",
    "unchecked": "cannot check the declared settings",
}


class SettingsCheck:
    """One engine's settings, and their verdict for each stream. It is the gate's `screen`."""

    def __init__(self, context: UpdateContext) -> None:
        self.note = ""
        """Why a supervisor runs the engine without the declared settings."""
        self.awaits_restart = False
        """Whether a supervisor will restart the engine with them in its turn."""
        self.started_with: Declaration | None = None
        """The declaration whose settings a supervisor has given the engine in full."""
        self._context, self._gate, self._state = context, context.gate, context.gate.state
        self._found = ActualSettings(context.engine.name)
        self._is_fresh = False
        self._failure = ""
        self._lead = SettingsLeader()
        self._outdated = asyncio.Event()
        self._loaded: set[str] = set()
        self._verdicts: dict[str, tuple[Declaration, ActualSettings, tuple[str, str]]] = {}
        self._refused_since_s: dict[str, tuple[Declaration, float]] = {}

    @property
    def actual(self) -> Mapping[str, Value] | None:
        """The running engine's values, or None until they have been read."""
        return self._found.beside(self.declaration()) if self._is_fresh else None

    def declaration(self, stream: str = "") -> Declaration:
        """Return the declaration of a stream's newest version, or of its held one.

        The default is `_leader`, whose settings a supervisor gives the engine.
        """
        return Declaration.decode((self._declared(stream) if stream else self._claim(self._leader))[1])

    @property
    def is_worth_a_stop(self) -> bool:
        """Whether a serving engine may be stopped to apply the leading stream's settings.

        It may not if a start with them has failed. If a hold keeps the engine from the version that declares them, it
        may only for the sake of a refused stream.
        """
        leader, claim = self._leader, self.declaration()
        # A supervisor remembers only its last failure.
        if self.note or (leader != self._state.model.name and self._lead.cause(leader, claim)):
            return False
        offered = claim.settings.given()
        return claim == self.declaration(leader) or any(
            each.settings.given().keys() <= offered.keys() and not each.settings.contradicted_by(offered)
            for each in map(self.declaration, self._context.followers)
            if each.binding and self._found.contradiction(each)
        )

    @property
    def _leader(self) -> str:
        known = {stream: self._claim(stream) for stream in self._context.followers}
        streams = sorted(known, key=lambda each: (-known[each][0][1], each))
        declared = {each: Declaration.decode(known[each][1]) for each in streams}
        return self._lead.choose(self._state.model.name, declared, self._found, time.monotonic())

    def _claim(self, stream: str) -> tuple[Order, str]:
        """Like `_declared`, but a leading adapter keeps its settings while held at a version without binding ones."""
        own = self._declared(stream)
        if stream == self._lead.stream != self._state.model.name and not Declaration.decode(own[1]).binding:
            return self._declared(stream, held=False)
        return own

    def _pass_the_lead(self) -> None:
        """Let another adapter lead if the supervisor cannot apply the current leader's settings."""
        lead = self._lead
        lead.forget(self._context.followers, self._found)
        own, claimed = (Declaration.decode(each(lead.stream)[1]) for each in (self._declared, self._claim))
        if self._is_final(lead.stream, own) or (self.note and own != claimed):
            lead.failed(claimed, self.note, time.monotonic())
        if (leader := self._leader) != lead.stream:
            self._refused_since_s.pop(leader, None)
        lead.stream = leader

    def _declared(self, stream: str, *, held: bool = True) -> tuple[Order, str]:
        follower = self._context.followers.get(stream)
        if follower is None or follower.view.status is None:
            return (0, 0), ""
        if held and (target := follower.view.hold_target):
            return (target.epoch, target.version), target.engine_settings
        known = (*follower.view.known[:1], follower.view.ahead, follower.view.status.current, follower.view.status.head)
        declared = (((each.epoch, each.version), each.engine_settings) for each in known if each)
        return max(declared, key=lambda each: each[0], default=((0, 0), ""))

    def _verdict(self, stream: str, declaration: Declaration) -> tuple[str, str]:
        """Return the verdict on the last reading, and its reason."""
        if self._found.is_unreadable and declaration.binding and declaration != self.started_with:
            return "refused", self._found.gap(declaration)
        last = self._verdicts.get(stream)
        if last and last[0] is declaration and last[1] is self._found:
            return last[2]
        if declaration == Declaration():
            verdict = "", ""
        elif why := self._found.contradiction(declaration):
            verdict = "refused" if declaration.binding else "differs", why
        elif why := self._found.surplus(declaration):
            verdict = "differs", "; ".join(filter(None, [why, self._found.gap(declaration)]))
        else:
            why = self._found.gap(declaration)
            verdict = "unchecked" if why else "match", why
        self._verdicts[stream] = declaration, self._found, verdict
        return verdict

    def refusal(self, stream: str) -> EngineSettingsError | None:
        """Return the error for a stream's requests, if they must not run."""
        declaration = Declaration.decode(self._declared(stream)[1])
        verdict, why = self._verdict(stream, declaration)
        if declaration.binding and not self._is_fresh:
            why = "the engine's settings have not been checked yet" + (self._failure and f": {self._failure}")
            return EngineSettingsError(why, remedy="try again", patience_s=0.0 if self._failure else _READ_S)
        if verdict != "refused":
            return None
        (note, remedy), is_final = self._note(stream), self._is_final(stream, declaration)
        return EngineSettingsError(why + (note and f"; {note}"), remedy=remedy, is_final=is_final)

    def report(self, stream: str) -> SettingsReport:
        """Return the report on the engine's settings for the fleet."""
        order, text = self._declared(stream)
        declaration = Declaration.decode(text)
        verdict, why = self._verdict(stream, declaration)
        is_final = verdict == "refused" and self._is_final(stream, declaration)
        if not (self._is_fresh or is_final):
            verdict, why = ("unchecked", self._failure) if verdict and self._failure else ("", "")
        if is_final and (note := self._note(stream)[0]):
            why += f"; {note}"
        note = "".join(each if " " <= each <= "~" else "?" for each in why)
        note = note if len(note) <= MAX_TEXT else note[: MAX_TEXT - 3] + "..."
        values = self._found.encode() if self._is_fresh else b""
        return SettingsReport(values, verdict, note, order if is_final else None, declaration_id(text))

    def _note(self, stream: str) -> tuple[str, str | None]:
        """Return why a supervisor has not given the engine a stream's settings, or "", and any unusual remedy."""
        leader = self._lead.stream or self._state.model.name
        if leader in {stream, ""} or Declaration.decode(self._claim(leader)[1]) == Declaration():
            return self.note, None
        if cause := self._lead.cause(stream, self.declaration(stream)):
            return cause, None
        remedy = "declare the same settings on both streams, or use another host"
        return f"this host follows the settings of {leader}", remedy

    def _is_final(self, stream: str, declaration: Declaration) -> bool:
        since = self._refused_since_s.get(stream)
        is_settled = since is not None and since[0] == declaration and time.monotonic() >= since[1] + _SETTLE_S
        return is_settled and not self._is_being_mended

    @property
    def _is_being_mended(self) -> bool:
        """Whether a supervisor is restarting the engine, or will, and has not failed with these settings before."""
        return (self._gate.restarting or self.awaits_restart) and not self.note

    def observe(self) -> None:
        """Discard the settings that were read if the engine may have been replaced. Call this after every event."""
        loaded = {name for name, each in self._state.streams.items() if each.applied}
        if not self._may_read or (self._loaded - loaded and not self._state.model.applied):
            self._is_fresh, self._failure = False, ""
            self._outdated.set()
        self._loaded = loaded

    @property
    def _may_read(self) -> bool:
        return not (self._context.limits.stopped or Fault.UNCHECKED in self._state.faults)

    async def run(self) -> None:
        """Keep the reading current, and act on the verdicts, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._enforce())
            while True:
                while not self._may_read:
                    await self._gate.wait(self._context.watch_s)
                self._outdated.clear()
                await first(self._read(), self._outdated.wait())
                await self._outdated.wait()

    async def _read(self) -> None:
        engine, failures, failing_since_s = self._context.engine, 0, time.monotonic()
        while True:
            try:
                return self._record(await engine.actual_settings())
            except EngineError as error:
                self._failure = error.args[0]
                if not isinstance(error, EngineRefusedError):
                    failing_since_s = time.monotonic()
            if time.monotonic() > failing_since_s + _BROKEN_S:
                self._record(ActualSettings(engine.name, hint=self._failure, is_unreadable=True))
            self._gate.changed()
            await asyncio.sleep(_BROKEN_S if self._is_fresh else doubled(self._context.watch_s, failures, _MAX_RETRY_S))
            failures += 1

    def _record(self, found: ActualSettings) -> None:
        if not self._outdated.is_set():
            self._found, self._is_fresh, self._failure = found, True, ""
            self._gate.changed()

    async def _enforce(self) -> None:
        """End the requests that were admitted before a declaration arrived, and announce each new verdict."""
        told: dict[str, tuple[str, str, bool]] = {}
        while True:
            for stream in told.keys() - self._context.followers.keys():
                for table in (told, self._verdicts, self._refused_since_s):
                    table.pop(stream, None)
            if self._is_fresh:
                self._pass_the_lead()
            for stream in self._context.followers:
                declaration = self.declaration(stream)
                verdict, why = self._verdict(stream, declaration)
                if verdict != "refused" or self._is_being_mended:
                    self._refused_since_s.pop(stream, None)
                elif self._is_fresh and self._refused_since_s.get(stream, (None,))[0] != declaration:
                    self._refused_since_s[stream] = declaration, time.monotonic()
                before, now = (
                    told.setdefault(stream, ("", "", False)),
                    (verdict, why, self._is_final(stream, declaration)),
                )
                if self._is_fresh and now != before:
                    told[stream] = now
                    if why and now[:2] != before[:2]:
                        _log.warning(_MESSAGES[verdict], stream=stream, reason=why)
                    if error := self.refusal(stream):
                        self._gate.cut([each for each in self._gate.running if each.stream == stream], error)
                    self._gate.changed()
            await self._gate.wait(self._context.watch_s)
