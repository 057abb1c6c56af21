"""Decide when a router that has just started may get a load balancer's requests.

It must reach the hosts that are up, but it must also become ready in a fleet without hosts. A daemon that has just
started cannot distinguish these two cases at once. Readiness then lasts: a router that has lost its hosts holds
requests or says why it cannot serve them, which is better than a load balancer that refuses connections.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from ..ipc.fleet import FleetHost
from .workers import Gateway

SETTLE_S: Final = 3.0
"""The time for a first peer's records to arrive, and for the other hosts to follow the first one that works."""
SEARCH_S: Final = 45.0
"""How long hosts may take to find a router: they dial every 15 s, and Kubernetes caches its old address for 30 s."""


class Readiness:
    """Call `note` after each sync, for as long as there is an `obstacle`."""

    def __init__(self) -> None:
        self.obstacle = "this router is starting"
        self._since_s = 0.0

    def note(
        self, hosts: Collection[FleetHost], gateways: Collection[Gateway], now_s: float, *, has_peer: bool
    ) -> None:
        """Record the fleet's list, the selector's view of it, and whether the daemon is connected to another."""
        reached = [bool(each.working) for each in gateways if each.listed and each.ready]
        others = [each for each in hosts if each.role != "publisher"]
        is_complete = has_peer and all(each.online and each.source == "report" for each in others)
        if any(reached):
            obstacle, wait_s = "waiting for the other hosts", 0.0 if is_complete and all(reached) else SETTLE_S
        elif reached:
            obstacle, wait_s = "no host that is ready can be reached: see patchswarm fleet", float("inf")
        elif is_complete:
            obstacle, wait_s = "looking for hosts", SETTLE_S
        else:
            obstacle, wait_s = "waiting to hear from the fleet", SEARCH_S
        if obstacle != self.obstacle:
            self._since_s = now_s
        self.obstacle = "" if now_s >= self._since_s + wait_s else obstacle
