"""Keep what a publisher declares of its engines, and warn of the hosts that do not follow it."""

from __future__ import annotations

import contextlib
import logging
import time
from collections import deque
from typing import Final

from ..client.engine_settings import Declaration, confirmed
from ..client.errors import LocalError
from ..client.fleet import FleetGateway, FleetStatus, printable
from ..client.schemas import PublishResult
from ..config.units import format_names
from .outage import Patience

_log: Final = logging.getLogger("patchswarm")
_LOOK_S: Final = 30.0
_REMEMBERED: Final = 256
_VERDICTS: Final = {
    "refused": "no rollouts go to {}, whose engine settings contradict the trainer's",
    "differs": "rollouts also go to {}, whose engine settings differ",
    "unchecked": "rollouts also go to {}, whose engine settings cannot be checked",
}


class Declarer:
    """The engine settings that one publisher declares. Each finding is logged once, however many hosts have it."""

    def __init__(self, stream: str, patience: Patience) -> None:
        self.declaration: Declaration | None = None
        """What the next version will declare, or None if it keeps the latest version's declaration."""
        self.users: Declaration | None = None
        """What the user has declared. A hook adds its framework's settings to that."""
        self.opt_in = "binding=True"
        """The argument that makes the declaration binding, as warnings suggest it to the user."""
        self._stream, self._patience = stream, patience
        self._told: deque[object] = deque(maxlen=_REMEMBERED)
        self._next_look_s = 0.0
        self._first_polled: tuple[int | None, int | None] | None = None

    @property
    def encoded(self) -> str | None:
        """What a publish sends. None keeps the declaration of the latest version."""
        return None if self.declaration is None else self.declaration.encode()

    def published(self, result: PublishResult) -> PublishResult:
        """Return the result, with a warning if its version declares something else than this publisher."""
        if self.declaration is None and (kept := Declaration.decode(result.engine_settings)).binding:
            given = kept.settings.given()
            self.warn(f"its versions keep the engine settings {given} of an earlier publish; declare({{}}) ends that")
        return confirmed(result, self.encoded)

    def fleet(self) -> FleetStatus:
        """List the hosts, and warn of new findings. Raises LocalError."""
        self._next_look_s = time.monotonic() + _LOOK_S
        return self._warn_of(self._patience.client.fleet(self._stream))

    def poll(self) -> FleetStatus:
        """Do as `fleet`, for a caller that polls from the moment of a publish until the engines serve it.

        An engine that does not yet serve the run's first version may still report on an earlier run's declaration.
        """
        status = self._patience.client.fleet(self._stream)
        self._first_polled = self._first_polled or (status.epoch, status.latest)
        return self._warn_of(status, is_early=self._first_polled == (status.epoch, status.latest))

    def _warn_of(self, status: FleetStatus, *, is_early: bool = False) -> FleetStatus:
        found: dict[tuple[str, str], dict[str, None]] = {}
        for host in (each for each in status.hosts if each.online):
            current = (each for each in host.gateways if not (is_early and _may_be_outdated(each)))
            findings = [(each.settings, each.settings_note) for each in current if not each.restarting]
            if not host.gateways and host.warning:  # it is too old to send reports
                findings.append(("unchecked", host.warning))
            for finding in (each for each in findings if each[0] in _VERDICTS):
                found.setdefault(finding, {})[host.name or host.node[:8]] = None
        for (verdict, note), names in list(found.items())[: _REMEMBERED // 2]:
            text = f"{_VERDICTS[verdict].format(format_names(list(names)))}: {note}"
            if verdict == "differs" and self.declaration and not self.declaration.binding:
                text += f"; with {self.opt_in}, hosts take the declared settings or get no rollouts"
            self.warn(printable(text), (verdict, note))
        return status

    def look(self) -> None:
        """Call `fleet` if settings are declared and the hosts have not been checked recently."""
        if self.encoded and time.monotonic() >= self._next_look_s:
            with contextlib.suppress(LocalError):  # the trainer's next call reports an outage
                self.fleet()

    def warn(self, text: str, finding: object = None) -> None:
        """Log a warning once per `finding`, which defaults to the text."""
        if (finding := finding or text) not in self._told:
            self._told.append(finding)
            _log.warning("stream %s: %s", self._stream, text)


def _may_be_outdated(engine: FleetGateway) -> bool:
    """Return whether a finding can wait until the engine has caught up, which a refused or held one does not."""
    return engine.settings == "differs" and engine.lag != 0 and engine.held_at is None
