"""Log why hosts cannot load a version, and what a long barrier waits for.

Neither ends a wait. A host may be restarted with other options or be joined by a healthy one, and the next version may
load, so a host that fails must cost a run no more than one that is down.
"""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Callable, Iterable
from typing import Final

import msgspec

from ..config.units import format_duration, format_names
from ..ipc.errors import BarrierTimeoutError
from ..ipc.fleet import FleetHost, failure_of, host_name, printable

POLL_S: Final = 2.0
"""How often a wait looks at the hosts."""
_REMIND_S: Final = 600.0
_FIRST_REMINDER_S: Final = 60.0
_GONE_S: Final = 60.0
"""An offline host's failure is still logged for this long. `serve` exits if its engine cannot start."""
_LINES: Final = 3
_REMEMBERED: Final = 64
_NUMBER: Final = re.compile(r"[0-9a-f]*\d[0-9a-f]*")


class FleetLog:
    """Logs each cause of one stream's failures when it is new, and then every ten minutes. Threads may share it."""

    def __init__(self, stream: str, write: Callable[[str], object] | None = None) -> None:
        self._stream, self._write = stream, write or logging.getLogger("patchswarm").warning
        self._told_s: dict[str, float] = {}

    def failures(self, hosts: Iterable[FleetHost]) -> None:
        """Log the hosts that cannot load a version, by cause. Causes that differ only in numbers count as one."""
        causes: dict[str, list[FleetHost]] = {}
        for host in hosts:
            is_relevant = host.role != "publisher" or bool(host.gateways)
            if is_relevant and (host.online or host.last_contact_s < _GONE_S) and (why := failure_of(host)):
                causes.setdefault(host.format + _NUMBER.sub("", why), []).append(host)
        now_s = time.monotonic()
        told_s = {cause: at_s for cause, at_s in self._told_s.items() if now_s < at_s + _REMIND_S}
        news = sorted(causes.keys() - told_s.keys(), key=lambda cause: (-len(causes[cause]), cause))
        news = news[: min(_LINES, _REMEMBERED - len(told_s))]
        self._told_s = told_s | dict.fromkeys(news, now_s)
        for failing in map(causes.__getitem__, news):
            names = format_names(list(map(host_name, failing)))
            self._write(printable(f"stream {self._stream}: {names} cannot load a version: {failure_of(failing[0])}"))

    def barrier(self) -> Callable[[BarrierTimeoutError], None]:
        """Begin a barrier's log, and return the function to call with each poll's timeout error."""
        began_s, due_s = time.monotonic(), _FIRST_REMINDER_S

        def polled(timeout: BarrierTimeoutError) -> None:
            nonlocal due_s
            failing = (each for each in timeout.context.get("stragglers", ()) if each["problem"] or each.get("failure"))
            self.failures(msgspec.convert(list(failing), list[FleetHost]))
            if (waited_s := time.monotonic() - began_s) >= due_s:
                due_s = waited_s + min(waited_s, _REMIND_S)
                state = timeout.detail.removeprefix("timed out: ")
                self._write(f"still waiting for the fleet after {format_duration(waited_s)}: {state}")

        return polled
