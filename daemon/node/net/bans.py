"""Ban peers that violate the protocol, with exponential backoff.

Only data received over TLS counts, so corruption on the path cannot get an honest peer banned.
"""

from __future__ import annotations

from typing import Final

from ....protocol.backoff import doubled

FIRST_S: Final = 1.0
LAST_S: Final = 60.0
FORGIVEN_S: Final = 600.0
MAX_NODES: Final = 4096


class BanList:
    """Recent protocol violations by node key. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._violations: dict[bytes, tuple[int, float]] = {}  # node key -> (count, time of the last one)

    def add_violation(self, node_key: bytes, now_s: float) -> None:
        """Record a protocol violation."""
        self._forgive(now_s)
        count, _ = self._violations.pop(node_key, (0, 0.0))
        self._violations[node_key] = count + 1, now_s
        while len(self._violations) > MAX_NODES:
            del self._violations[next(iter(self._violations))]

    def is_banned(self, node_key: bytes, now_s: float) -> bool:
        """Whether a node's ban is still in force."""
        count, at_s = self._violations.get(node_key, (0, 0.0))
        return count > 0 and now_s < at_s + doubled(FIRST_S, count - 1, LAST_S)

    def _forgive(self, now_s: float) -> None:
        for key in [key for key, (_, at_s) in self._violations.items() if now_s > at_s + FORGIVEN_S]:
            del self._violations[key]
