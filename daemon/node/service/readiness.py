"""Decide whether a node is ready to serve weights."""

from __future__ import annotations

from collections.abc import Sequence

from ...ipc.schemas import Readiness, StreamState, StreamStatus
from ..api.readiness_query import ReadinessQuery


def readiness(streams: Sequence[StreamStatus], query: ReadinessQuery, *, is_head: bool) -> Readiness:
    """Check the streams that the query names, or else every followed stream that has a version.

    A node without any weights is ready only if it is a head, which must accept the first publish.
    """
    by_name = {each.stream: each for each in streams}
    names = query.streams or [each.stream for each in streams if each.head or each.current]
    reasons = [f"stream {name}: {reason}" for name in names if (reason := _problem(by_name.get(name), query))]
    if not names and not is_head:
        reasons.append("no weights yet: no version of a followed stream has reached this node")
    return Readiness(not reasons, reasons)


def _problem(status: StreamStatus | None, query: ReadinessQuery) -> str | None:
    if status is None:
        return "unknown, or not followed by this node"
    if status.state is StreamState.VERIFYING:
        return "the local copy is being verified after a reboot"
    if status.state in (StreamState.PUBLISHING, StreamState.SEEDING) and status.head is not None:
        return None
    if status.current is None:
        return "nothing committed yet"
    if query.tolerates(status.lag, status.lag_s):
        return None
    return f"{status.state}, {status.lag} version{'' if status.lag == 1 else 's'} behind for {status.lag_s:.0f} s"
