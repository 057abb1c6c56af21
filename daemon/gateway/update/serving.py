"""Record which weights the engine is known to hold, and open or block the gate accordingly.

Invariant: the gate has a version for a stream only while the engine is known to hold those weights. Forgetting a
version also ends the requests that run on it, and the gate is blocked while the model's weights are lost or the engine
is unavailable. No other class changes the gate's versions or blocks it.

Locking: no method awaits, so each is atomic on the event loop. `loaded` and `adopted` need the engine lock. Any task
may withdraw a version without it, even during an update, which therefore checks its base again after a delta.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

import structlog

from ...client.fleet import Turn
from ...client.schemas import VersionInfo
from ..admission import AdmissionGate
from ..errors import EngineUnavailableError
from ..version_policy import Applied
from .follower import Follower, Target

_log: Final = structlog.get_logger(__name__)
_REFUSED: Final = "; requests are refused until the weights are reloaded"


class ServingState:
    """The served version of each followed stream, and the reasons why requests are refused."""

    def __init__(self, gate: AdmissionGate, engine_name: str) -> None:
        self.followers: Sequence[Follower] = ()
        self.engine_failure = "the engine has not been checked yet"
        """Why the engine does not answer, or ""."""
        self.unhealthy = ""
        """Why an engine that answers cannot generate, or "". Updates go on meanwhile."""
        self.lost = ""
        """Why the model's weights are unknown until the next load, or ""."""
        self.suspended = False
        """Whether somebody else has paused the engine or put it to sleep. Only they may end that."""
        self.down = ""
        """Why a supervisor keeps the engine out of service, or ""."""
        self.note: Callable[[], str] = lambda: ""
        """Says what keeps an engine that still serves from its next version, such as another of its nodes."""
        self.waiting = ""
        """Why an engine that still serves does not restart yet for a version that needs it, or ""."""
        self.turn: Callable[[], Turn | None] = lambda: None
        """Returns a supervised engine's state in the fleet's turns."""
        self.news = asyncio.Event()
        """Set when an update may have become possible or necessary."""
        self.moved = asyncio.Event()
        """Set when a stream is labelled with a version."""
        self._paths: dict[str, str | None] = {}
        self._gate, self._engine_name = gate, engine_name
        gate.block(self.engine_failure)

    @property
    def model(self) -> Follower:
        """The follower of the model's own weights. The gateway must have one."""
        return next(each for each in self.followers if not each.target.adapter)

    @property
    def lost_cause(self) -> str:
        """`lost` without its consequence for requests."""
        return self.lost.removesuffix(_REFUSED)

    @property
    def delay(self) -> str:
        """`waiting` and the note."""
        return "; ".join(filter(None, [self.waiting, self.note()]))

    def path(self, stream: str) -> str | None:
        """Return the path that the engine should report for a served stream: that of its last full load."""
        return self._paths[stream]

    def wake(self) -> None:
        """React to a change in a follower's versions or doubts."""
        self.check_doubts()
        self.news.set()
        self._gate.changed()  # heads decide how long requests wait

    def loaded(self, follower: Follower, version: VersionInfo, path: str | None, doubts: frozenset[str]) -> None:
        """Label a stream with a version whose load the engine has confirmed. `doubts` were known before that load."""
        if not follower.target.adapter:
            self.lost = ""
        self.adopted(follower, version, path, doubts)

    def adopted(
        self, follower: Follower, version: VersionInfo, path: str | None, doubts: frozenset[str] = frozenset()
    ) -> None:
        """Label a stream with a version that the engine holds. Unlike `loaded`, this does not clear `lost`."""
        self._paths[version.stream] = path
        follower.doubts.clear(doubts)
        self._gate.apply(version.stream, identity(version))
        self.check_doubts()
        self.moved.set()

    def check_doubts(self) -> None:
        """Forget weights that may descend from bytes that a daemon has found wrong."""
        for follower in self.followers:
            applied = self._gate.applied(follower.target.stream)
            if applied is not None and (doubt := follower.doubts.against(applied)):
                self.distrust(follower.target, f"version {applied.version} is in doubt: {doubt.reason}")

    def distrust(self, target: Target, why: str) -> None:
        """Forget weights that may be wrong, and have the prefixes flushed that were cached under their version."""
        self._gate.unsalted = True
        self.forget(target, why)
        self.news.set()

    def forget(self, target: Target, why: str) -> None:
        """Forget one stream's version and end its requests. Without the model's own weights, nothing is served."""
        if target.adapter:
            _log.warning("adapter unknown", adapter=target.adapter, reason=why)
            self._gate.forget(target.stream)
            running = [each for each in self._gate.running if each.stream == target.stream]
            self._gate.cut(running, EngineUnavailableError(why))
        else:
            self.lose(why)

    def lose(self, why: str) -> None:
        """Stop serving, because the engine's weights are unknown."""
        _log.warning("weights unknown", engine=self._engine_name, reason=why)
        self.lost = why + _REFUSED
        self.settle()
        self._forget_all(why)

    def set_engine_failure(self, why: str) -> None:
        """Refuse requests because the engine is not available. An empty `why` says that it is available again."""
        self.engine_failure = why
        self.settle()

    def set_unhealthy(self, why: str) -> None:
        """Refuse requests because the engine cannot generate. An empty `why` says that it can again."""
        if bool(why) != bool(self.unhealthy):  # the first cause stays, because an engine's errors may differ each time
            self.unhealthy = why
            self.settle()

    def settle(self) -> None:
        """Block the gate with the most important reason, or open it if there is none."""
        if self.down:  # a call that fails because the engine is being replaced is no news
            self.take_down(self.down)
            return
        unavailable = self.engine_failure and _unavailable(self.engine_failure)
        why = (self.suspended and unavailable) or self.lost or unavailable
        why = why or (self.unhealthy and _unavailable(self.unhealthy))
        if why != self._gate.blocked:
            _log.info("not serving" if why else "serving", **({"reason": why} if why else {}))
            self._gate.block(why)

    def take_down(self, why: str) -> None:
        """Refuse new requests until `bring_up`, on behalf of a supervisor, which logs the reason itself."""
        self.down = self.engine_failure = why
        self._gate.restarting = True
        if self._gate.blocked != _unavailable(why):
            self._gate.block(_unavailable(why))

    def engine_stopped(self, why: str) -> None:
        """Take the engine down, forget what it held, and end all requests."""
        self.lost, self.unhealthy, self.suspended = "", "", False
        self.take_down(why)
        self._forget_all(_unavailable(why))

    def bring_up(self) -> None:
        """Put the engine back into service after `take_down`."""
        self.down = ""
        self.set_engine_failure("")
        self.wake()

    def _forget_all(self, why: str) -> None:
        self._gate.forget(*(follower.target.stream for follower in self.followers))
        self._gate.cut_all(EngineUnavailableError(why))


def identity(version: VersionInfo) -> Applied:
    """Return the fields by which the gate identifies a version."""
    return Applied(version.epoch, version.version, version.manifest, version.label)


def _unavailable(why: str) -> str:
    return f"the engine is not available: {why}"
