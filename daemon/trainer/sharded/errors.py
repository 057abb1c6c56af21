"""Define the errors of a publish that several ranks make together."""

from __future__ import annotations

from ..errors import RankMissingError


class ShardedPublishError(RankMissingError):
    """A rank or its daemon failed or timed out. Every surviving rank raises it, and the message names the rank."""


class DaemonUnavailableError(ShardedPublishError):
    """A rank's daemon is down or busy. All ranks are alive, and can publish again when it is back."""


class LeaderLostError(ShardedPublishError):
    """The rank that coordinates the publish died, timed out, or gave up waiting for another rank."""
