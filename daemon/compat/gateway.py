"""Keep the released names of the gateway that it no longer uses itself."""

from __future__ import annotations

from typing import Any, Final

from ..gateway.drivers.routes import GENERATION
from ..gateway.update.follower import Follower
from ..gateway.version_policy import Applied

VERSIONED_ROUTES: Final = frozenset(GENERATION.split())
"""The generation routes that all engines share."""


class _BlockedRoutes:
    """Reads `routes.blocked` of a driver or of its class."""

    def __get__(self, instance: Any, owner: Any) -> frozenset[str]:
        blocked: frozenset[str] = (instance or owner).routes.blocked
        return blocked


class DriverMembers:
    """Released members of the engine drivers."""

    blocked_routes = _BlockedRoutes()


class FollowerMembers(Follower):
    """Released members of `Follower`."""

    def withdrew(self, applied: Applied) -> bool:
        """Return whether the daemon's version is older than the engine's."""
        return not self.failure and self.status is not None and (self.current is None or self.current < applied.order)
