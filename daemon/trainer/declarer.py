"""Track a publisher's declared engine settings, and warn about hosts that differ, fail or are left out."""

from __future__ import annotations

import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from ..client.fleet_log import FleetLog
from ..config.units import format_names
from ..ipc.engine_settings import Declaration, confirmed
from ..ipc.errors import BarrierTimeoutError, LocalError
from ..ipc.fleet import BarrierResult, FleetStatus, printable, unfit_hosts
from ..ipc.schemas import PublishResult
from .outage import Patience

_log: Final = logging.getLogger("patchswarm")
_LOOK_S: Final = 30.0
_REMIND_S: Final = 600.0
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
        """The settings that the next version will declare, or None to keep the latest version's declaration."""
        self.users: Declaration | None = None
        """The settings that the user has declared. A hook adds its framework's settings to them."""
        self.opt_in = "binding=True"
        """The argument that makes the declaration binding, as warnings suggest it to the user."""
        self._stream, self._patience = stream, patience
        self._told: deque[object] = deque(maxlen=_REMEMBERED)
        self._fleet_log = FleetLog(stream)
        self._next_look_s = 0.0
        self._left_out: dict[str, float] = {}  # node -> when it was last named
        self._declared_since: tuple[str | None, float] = None, 0.0

    @property
    def encoded(self) -> str | None:
        """The encoded declaration that a publish sends. None keeps the declaration of the latest version."""
        return None if self.declaration is None else self.declaration.encode()

    def published(self, result: PublishResult) -> PublishResult:
        """Return the result, with a warning if the version's declaration differs from this publisher's."""
        if self.declaration is None and (kept := Declaration.decode(result.engine_settings)).binding:
            given = kept.settings.given()
            self.warn(
                f"new versions keep the engine settings {given} of an earlier publish; call declare({{}}) to withdraw "
                "them"
            )
        if self._declared_since[0] != result.engine_settings:
            self._declared_since, self._next_look_s = (result.engine_settings, time.monotonic()), 0.0
        return confirmed(result, self.encoded)

    def fleet(self) -> FleetStatus:
        """List the hosts, and warn of new findings. Raises LocalError."""
        self._next_look_s = time.monotonic() + _LOOK_S
        is_new = time.monotonic() < self._declared_since[1] + _LOOK_S
        status = self._patience.client.fleet(self._stream)
        self._fleet_log.failures(status.hosts)
        found: dict[tuple[str, str], dict[str, None]] = {}
        for host in (each for each in status.hosts if each.online and not each.dropped):
            name = (host.name or host.node[:8]) + (host.format and f" ({host.format})")
            findings = [(each.settings, each.settings_note) for each in host.gateways if not each.restarting]
            if not host.gateways and host.warning:  # it is too old to send reports
                findings.append(("unchecked", host.warning))
            if is_new and any(not verdict for verdict, _ in findings):  # a gateway has yet to judge the declaration
                self._next_look_s = 0.0
            for finding in (each for each in findings if each[0] in _VERDICTS):
                found.setdefault(finding, {})[name] = None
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

    def barrier(self) -> Callable[[BarrierTimeoutError], None]:
        """Return the callback that a new barrier runs between its polls, to log progress and check the hosts."""
        log = self._fleet_log.barrier()

        def polled(timeout: BarrierTimeoutError) -> None:
            log(timeout)
            self.look()

        return polled

    def passed(self, barrier: BarrierResult) -> None:
        """Log the unfit hosts that a barrier did not wait for: at first sight, and then every ten minutes."""
        unfit, now_s = unfit_hosts(barrier), time.monotonic()
        named = {node: at_s for node, at_s in self._left_out.items() if node in unfit and now_s < at_s + _REMIND_S}
        self._left_out = dict.fromkeys(unfit, now_s) | named
        if news := [text for node, text in unfit.items() if node not in named]:
            _log.warning(
                "stream %s: training goes on with the %d of %d hosts that have version %d, and without %s",
                *(self._stream, barrier.reached, barrier.total, barrier.version, format_names(news, 20)),
            )

    def warn(self, text: str, finding: object = None) -> None:
        """Log a warning once per `finding`, which defaults to the text."""
        if (finding := finding or text) not in self._told:
            self._told.append(finding)
            _log.warning("stream %s: %s", self._stream, text)
