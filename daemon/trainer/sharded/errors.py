"""Name the errors of a publish that several ranks make together."""

from ..errors import DaemonUnavailableError, LeaderLostError, ShardedPublishError

__all__ = ["DaemonUnavailableError", "LeaderLostError", "ShardedPublishError"]
