"""Say what a host has yet to do once its trouble has ended."""

from __future__ import annotations

from .host import Host
from .rules.evidence import NOTICE_S
from .scenario import MODEL
from .world import Weights


def unrecovered(host: Host, calm_s: float = NOTICE_S) -> str:
    """Return what a host lacks to be idle on the newest versions, or ""."""
    if request := next((each for each in host.seen.requests if each.ended_s is None), None):
        return f"request {request.number} has not ended"
    engine = host.api.engine
    if engine is None or engine.paused:
        return f"the engine is {'paused' if engine else 'down'}"
    newest = {stream: versions[-1].number for stream, versions in host.world.versions.items()}
    for stream, number in newest.items():
        if set(engine.holds(stream, number)) != {Weights(number)}:
            return f"the engine has {engine.holds(stream)} instead of {number}-{stream}"
    if MODEL in newest and engine.setup != host.world.versions[MODEL][-1].setup:
        return "the engine has an old config"
    status = host.seen.status()
    if not (status and status.ready and host.seen.served() == newest) or status.active_requests:
        return f"its status is {status}"
    is_recent = host.faults.until_s and host.faults.calm_s(0) < calm_s
    return "a fault may still have effects" if is_recent else ""


def leaked_lease(host: Host) -> str:
    """Name a lease that keeps a slot from its next version, or return "". Trouble may leave one to expire."""
    leases = (lease for daemon in host.daemons for lease in daemon.leases.values())
    kept = (each for each in leases if each.attached or not host.faults.suffered)
    return next((f"{each.version.manifest} is still leased" for each in kept), "")
