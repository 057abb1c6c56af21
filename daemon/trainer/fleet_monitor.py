"""Count a stream's serving hosts and time its versions, on a thread so that a silent daemon blocks no trainer.

It polls the host list. A barrier would change what it measures, because engines then reload at once, not in turns.
Each listing also logs the hosts that cannot load a version, whatever the trainer is waiting for at that time.
"""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Final

from ..ipc.fleet import FleetGateway, FleetHost, FleetStatus

_ANSWER_S: Final = 0.25
"""How long `collect` waits for the host list before it returns the data gathered since its last call."""
_LATE_S: Final = 5.0
"""A host list that takes longer than this to arrive is not used to time a version."""
_WATCH_S: Final = 3.0
"""The longest pause between two listings of a small fleet."""
_GIVE_UP_S: Final = 4 * 3600.0
_MAX_PENDING: Final = 64


class FleetMonitor:
    """Polls the host list on a thread, which runs only during `watch`, while a version is timed, or for `collect`."""

    def __init__(self, fleet: Callable[[], FleetStatus]) -> None:
        self._fleet = fleet
        self._changed = threading.Condition()
        self._pending: deque[tuple[tuple[int, int], float]] = deque(maxlen=_MAX_PENDING)
        self._values: dict[str, float] = {}
        self._awaited: set[str] = set()
        """The hosts that are serving, or were serving until their engine began to restart or reload."""
        self._published_s = self._watched_until_s = 0.0
        self._asked = self._answered = 0
        self._is_late = False
        self._thread: threading.Thread | None = None

    def expect(self, version: tuple[int, int], began_s: float) -> None:
        """Measure the time from the monotonic time `began_s` until a newly published epoch and version is served."""
        with self._changed:
            self._pending.append((version, began_s))
            self._published_s = time.monotonic()
            self._ask()

    def watch(self) -> None:
        """Poll every few seconds for the next hours, because a host may fail, or arrive, long after a publish."""
        with self._changed:
            self._watched_until_s = time.monotonic() + _GIVE_UP_S
            self._start()

    def stop(self) -> None:
        """End the polls. It takes no lock, because the garbage collector calls it."""
        self._watched_until_s = self._published_s = -math.inf

    def hurry(self) -> None:
        """Poll at once if a published version is not yet served."""
        with self._changed:
            if self._pending:
                self._ask()

    def collect(self) -> dict[str, float]:
        """Return the number of serving hosts, and the newest version that became served since the last call."""
        with self._changed:
            self._ask()
            asked = self._asked
            if not self._is_late:
                self._is_late = not self._changed.wait_for(lambda: self._answered >= asked, _ANSWER_S)
            values, self._values = self._values, {}
            return values

    def _ask(self) -> None:
        self._asked += 1
        self._changed.notify_all()
        self._start()

    def _start(self) -> None:
        if self._thread is None or not self._thread.is_alive():  # a fork leaves it behind
            self._thread = threading.Thread(target=self._run, name="patchswarm-metrics", daemon=True)
            with contextlib.suppress(RuntimeError):  # no thread is left, or the interpreter is exiting
                self._thread.start()

    def _run(self) -> None:
        hosts = 0
        while self._rest(hosts):
            asked, asked_s = self._asked, time.monotonic()
            try:
                status = self._fleet()
            except Exception as error:  # metrics must not disturb training
                logging.getLogger("patchswarm").debug("cannot list the fleet for metrics: %s", error)
                status = None
            with self._changed:
                now_s = time.monotonic()
                if status is None or now_s > min(asked_s + _LATE_S, self._published_s + _GIVE_UP_S):
                    self._pending.clear()
                self._values.pop("serving_hosts", None)
                if status is not None:
                    self._read(status, now_s)
                    hosts = len(status.hosts)
                self._answered, self._is_late = asked, False
                self._changed.notify_all()

    def _rest(self, hosts: int) -> bool:
        """Wait for the next poll, and return whether there is one."""

        def is_needed() -> bool:
            return bool(self._asked > self._answered or self._pending or time.monotonic() < self._watched_until_s)

        with self._changed:
            if is_needed():
                # A long wait needs less precision, and a long list costs the daemon and this process more.
                pause_s = min((time.monotonic() - self._published_s) / 10, _WATCH_S) if self._pending else _WATCH_S
                self._changed.wait_for(lambda: self._asked > self._answered, max(0.05, pause_s, hosts / 1000))
            if not is_needed():
                self._thread = None
            return self._thread is not None

    def _read(self, status: FleetStatus, now_s: float) -> None:
        online = [host for host in status.hosts if host.online]
        engines = [(host, each) for host in online for each in host.gateways if each.held_at is None]
        serving = {host.node for host, each in engines if _serves(each)}
        is_complete = all(host.source != "pending" for host in online)
        # A trainer node that hears of no other node has lost the head, and an older release reports no engines.
        is_connected = any(host.role == "publisher" for host in online) or bool(engines)
        if serving or (is_connected and all(host.source == "report" for host in online)):
            self._values["serving_hosts"] = len(serving)
        awaited = [
            (host, each)
            for host, each in engines
            if (_serves(each) or (host.node in self._awaited and (each.restarting or each.reloading)))
            and not (host.problem and host.lag and each.ready)  # its daemon cannot get the version
        ]
        self._awaited = {host.node for host, _ in awaited}
        if not engines and is_complete:
            self._pending.clear()
        if awaited:
            oldest = min(_served(status, host, each) for host, each in awaited)
            while self._pending and _listed(status, self._pending[0][0]) <= oldest:
                (_, version), began_s = self._pending.popleft()
                self._values |= {"served_version": version, "served_seconds": now_s - began_s}


def _serves(engine: FleetGateway) -> bool:
    return engine.ready and engine.reachable is not False


def _listed(status: FleetStatus, published: tuple[int, int]) -> tuple[int, int]:
    """Convert a published (epoch, version) to the host list's numbering, which hides the formats' own epochs."""
    return (status.epoch or 0, published[1]) if status.formats else published


def _served(status: FleetStatus, host: FleetHost, engine: FleetGateway) -> tuple[int, int]:
    """Return an engine's (epoch, version), or (-1, -1). The list omits its epoch, so that is inferred from its lag."""
    if engine.serving is None or (engine.lag and engine.serving >= (status.latest or 0)):
        return -1, -1
    return (host.epoch if engine.lag else status.epoch) or 0, engine.serving
