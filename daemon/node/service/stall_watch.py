"""Notice that this host comes no closer to a stream's latest version, although nothing has failed.

The host reports that as its problem, which heads and trainers of earlier releases understand too.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Final
from weakref import WeakKeyDictionary

from ....protocol.wire.reports import Order
from ...runtime.mount import STUCK_S
from ..net.driver import SwarmDriver
from ..publish.stalls import DiskProbe
from ..replica.bootstrap import LOOK_S, STRANDED_POLLS
from ..replica.replica import Replica

_STALL_S: Final = STRANDED_POLLS * LOOK_S + 15
"""A healthy host may wait for a chain, and then for the swarm to give up on a silent peer, before any byte arrives."""
_OUTAGE_S: Final = 5.0
"""A longer absence of the publisher restarts the count, or its trainer would give up on all hosts when it is back."""
_PROBE_S: Final = 3.0


@dataclass(slots=True)
class _Lag:
    """The time for which a host has stayed on one version, although there is a later one."""

    committed: Order | None
    probed_s: float
    moved_s: float = 0.0
    awake_s: float = 0.0
    """When the work on the files was last seen to run, or there was none."""
    online_s: float = 0.0
    """When a node that published the latest version was last seen online."""
    traffic: object = None
    disk_problem: str = ""


class StallWatch:
    """Judges a download by its bytes, and the work on stored chunks by whether its threads run and its disk answers."""

    def __init__(self, driver: SwarmDriver, disk: DiskProbe) -> None:
        self._driver = driver
        self._disk = disk
        self._lags = WeakKeyDictionary[Replica, _Lag]()

    def problem(self, replica: Replica, committed: Order | None, rebuild_s: float) -> str:
        """Return why a host that lacks the latest version makes no progress, or "". Call it about once a second.

        `rebuild_s` is how long the committed version took on this host's disk.
        """
        peers, now_s = self._driver.peers, time.monotonic()
        disk_limit_s = min(max(_STALL_S, 2 * rebuild_s), STUCK_S)
        if (lag := self._lags.get(replica)) is None or lag.committed != committed:
            lag = self._lags[replica] = _Lag(committed, now_s)
        if now_s >= lag.probed_s + _PROBE_S:
            lag.probed_s, lag.disk_problem = now_s, self._disk.problem(disk_limit_s)
        if (traffic := (replica.progress.received_bytes, peers.partial_bytes(replica.stream))) != lag.traffic:
            lag.traffic, lag.moved_s = traffic, max(now_s, peers.chunk_io.paused_until_s)
        is_at_work, is_excused = self._is_at_work(replica, committed), now_s > lag.online_s + _OUTAGE_S
        if is_at_work or is_excused:
            lag.moved_s = max(lag.moved_s, now_s)
        if not (replica.builder.activity.is_asleep() and is_at_work) or is_excused:
            lag.awake_s = now_s
        if self._is_publisher_online(replica.stream):
            lag.online_s = now_s
        if is_at_work:  # a sync may sleep behind a whole checkpoint's dirty pages
            since_s, limit_s, stall = max(lag.awake_s, self._disk.busy_s), disk_limit_s, "its update has hung"
        else:
            since_s, limit_s, stall = lag.moved_s, _STALL_S, "has received nothing"
        if lag.disk_problem or now_s < since_s + limit_s:
            return lag.disk_problem
        return f"it lacks the latest version, and {stall} for {limit_s:.0f} s"

    def _is_publisher_online(self, stream: str) -> bool:
        """Return whether a node that made the latest version runs, or any publisher while that patch is unknown."""
        view = self._driver.view
        patches = view.records.patches_to(stream, view.records.head_digest(stream) or b"")
        nodes = {part.node for patch in patches for part in patch.parts} or view.records.publishers()
        return any(map(view.is_online, nodes))

    def _is_at_work(self, replica: Replica, committed: Order | None) -> bool:
        """Return whether the host builds, verifies or joins. A join reports it when its peers stall."""
        route = replica.schedule.route
        return (
            replica.building_lock.locked()
            or (bool(route) and route[-1].order != committed)
            or replica.stream in self._driver.view.joins
            or any(slot.suspect for slot in replica.slots.slots())
        )
