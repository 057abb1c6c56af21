"""Keep the reports that an observer received, and decide which hosts are offline."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from ..ids import matches_stream
from ..wire.manifest import NodeRecord
from ..wire.reports import (
    REACHED_ID_BYTES,
    ROUTER_ID_BYTES,
    HostReport,
    Order,
    Role,
    StreamReport,
    TrafficReport,
    UpdateCall,
    gateway_id,
)
from .membership import said_at_s
from .state import Gossip

ANSWER_S: Final = 6.0
"""A host that is not a peer and answers no round for this long is offline."""
SUSPECT_S: Final = 2.0
"""A host that lost the connection over which it reported is offline after this long without an answer."""


class Source(StrEnum):
    """Where a host's state comes from."""

    REPORT = "report"
    RECORD = "record"  # its gossiped node record, which has only the committed version and may lag
    PENDING = "pending"  # the same, while its first report is awaited


@dataclass(slots=True)
class HostState:
    """One host in one stream. `age_s` is the time since the last contact."""

    node: bytes
    name: str
    record: NodeRecord
    report: StreamReport
    source: Source
    online: bool
    age_s: float
    release: str | None = None
    """The host's release, as in `record`. It is None unless that record is from the daemon's latest start."""
    call: UpdateCall | None = None
    traffic: TrafficReport | None = None
    format: str = ""
    """The host's format. It is set only in a fleet that spans formats."""
    is_dropped: bool = False

    def round_trip_s(self, routers: Sequence[RouterState]) -> float | None:
        """Return the longest of its known round trips to these routers; None if it is offline."""
        known = self.traffic.round_trips_us if self.traffic and self.online else ()
        found = [us for node, us in known for each in routers if each.node[:ROUTER_ID_BYTES] == node]
        return max(found) / 1e6 if found else None

    @property
    def held_at(self) -> int | None:
        """The oldest hold among the host's engines; None unless one is held and none takes training rollouts."""
        holds = [each.held_at for each in self.report.aside if each.held_at is not None]
        return None if self.report.gateways else min(holds, default=None)

    @property
    def serving(self) -> Order | None:
        """The oldest version among the host's engines; None unless there is one and all have confirmed weights."""
        gateways = self.report.gateways if self.held_at is None else self.report.aside
        versions = [each.serving for each in gateways if each.serving is not None]
        return min(versions) if versions and len(versions) == len(gateways) else None


@dataclass(frozen=True, slots=True)
class RouterState:
    """An online node that routes a stream. It reaches no gateway until it has reported."""

    node: bytes
    name: str
    record: NodeRecord
    reached: frozenset[bytes]

    def reaches(self, node: bytes, url: str) -> bool:
        """Return whether this router reaches a node's gateway. An engine that reports no URL need not be reached."""
        return not url or gateway_id(node, url)[:REACHED_ID_BYTES] in self.reached


@dataclass(slots=True)
class _Entry:
    latest: HostReport
    received_s: float
    streams: dict[str, StreamReport]
    reached: dict[str, frozenset[bytes]] = field(default_factory=dict)
    calls: dict[str, UpdateCall] = field(default_factory=dict)


class FleetTable:
    """The latest report of every host, and the deadlines of the hosts that owe one."""

    def __init__(self, gossip: Gossip) -> None:
        self._gossip = gossip
        self._entries: dict[bytes, _Entry] = {}
        self._deadlines: dict[bytes, float] = {}
        self._asked: dict[bytes, bytes] = {}  # node -> its incarnation at the last round

    def add(self, report: HostReport, streams: AbstractSet[str], now_s: float) -> None:
        """Store what a verified report says about `streams`."""
        old = self._entries.get(report.node)
        if old is None or old.latest.incarnation != report.incarnation:
            old = _Entry(report, now_s, {})
        kept, reached, calls = old.streams, old.reached, old.calls
        kept.update((each.stream, each) for each in report.streams if each.stream in streams)
        for state in report.streams:
            reached.pop(state.stream, None)
            calls.pop(state.stream, None)
        calls.update((each.stream, each) for each in report.calls if each.stream in streams)
        for router in report.routers:
            if router.stream in streams:
                starts = range(0, len(router.reached), REACHED_ID_BYTES)
                reached[router.stream] = frozenset(router.reached[at : at + REACHED_ID_BYTES] for at in starts)
        self._entries[report.node] = _Entry(report, now_s, kept, reached, calls)
        self._asked[report.node] = report.incarnation
        self._deadlines.pop(report.node, None)

    def drop(self, stream: str) -> None:
        """Forget a stream that is no longer observed."""
        for entry in self._entries.values():
            entry.streams.pop(stream, None)
            entry.reached.pop(stream, None)
            entry.calls.pop(stream, None)

    def begin_round(self, now_s: float) -> None:
        """Expect an answer from every node that can report. A restarted node gets a new deadline."""
        asked = {node: record.incarnation for node, record in self._gossip.nodes.items() if record.revision}
        earlier = {node: due_s for node, due_s in self._deadlines.items() if asked.get(node) == self._asked.get(node)}
        self._deadlines = {node: earlier.get(node, now_s + ANSWER_S) for node in asked}
        self._entries = {node: entry for node, entry in self._entries.items() if node in asked}
        self._asked = asked

    def suspect(self, nodes: Iterable[bytes], now_s: float) -> None:
        """Shorten the deadlines of nodes that lost a connection."""
        for node in self._deadlines.keys() & nodes:
            self._deadlines[node] = min(self._deadlines[node], now_s + SUSPECT_S)

    def awaits_answers(self, now_s: float) -> bool:
        """Return whether a node that is not offline owes a report, or has not been asked yet."""
        return any(due_s > now_s for due_s in self._deadlines.values()) or any(
            record.revision and node not in self._asked for node, record in self._gossip.nodes.items()
        )

    def hosts(
        self, stream: str, present: Mapping[bytes, NodeRecord], heard_s: Mapping[bytes, float], now_s: float
    ) -> list[HostState]:
        """Return the nodes that follow a stream, or might.

        `present` holds the nodes that gossip considers online; `heard_s` has the last message time of each peer.
        """
        newest = max(self._gossip.routes(stream), key=lambda each: (each.epoch, each.version), default=None)
        publishers = {part.node for part in newest.parts} if newest else set()
        # Revision 0 forwards no reports, so while it runs, silence from the start does not prove a departure.
        is_mixed = any(not record.revision for record in present.values())
        hosts = []
        for node, record in self._gossip.nodes.items():
            entry = self._entries.get(node)
            name = entry.latest.name if entry else ""
            restarted = entry is not None and entry.latest.incarnation != record.incarnation
            if entry and restarted and entry.latest.serial < record.serial:
                entry = None
            answers = node in heard_s or self._deadlines.get(node, now_s) >= now_s
            if entry and stream in entry.streams:
                report, source, age_s = entry.streams[stream], Source.REPORT, now_s - entry.received_s
                online = answers and (restarted or not record.stopped)
            else:
                online = (node in present or (entry is not None and not record.stopped)) and (answers or is_mixed)
                source = Source.PENDING if record.revision and answers and online else Source.RECORD
                report = _from_record(record, stream, source)
                age_s = max(self._gossip.members.unix_s - said_at_s(record), 0)
            if report.role is Role.NONE or (record.unlisted and not online):
                continue
            if (node in publishers or stream in record.seeding) and report.role is not Role.PUBLISHER:
                report = StreamReport(
                    stream,
                    Role.PUBLISHER,
                    report.committed,
                    report.gateways,
                    report.problem,
                    aside=report.aside,
                    failure=report.failure,
                )
            if node in heard_s:
                age_s = now_s - heard_s[node]
            release = None if (entry and restarted) or record.unlisted else record.release
            call = entry.calls.get(stream) if entry and online else None
            traffic = entry.latest.traffic if entry else None
            hosts.append(HostState(node, name, record, report, source, online, age_s, release, call, traffic))
        return hosts

    def routers(
        self, stream: str, present: Mapping[bytes, NodeRecord], heard_s: Mapping[bytes, float], now_s: float
    ) -> list[RouterState]:
        """Return the online nodes that route a stream. The arguments are those of `hosts`."""
        routers = []
        for node, record in self._gossip.nodes.items():
            if stream not in record.routing or record.stopped:
                continue
            entry = self._entries.get(node)
            if node in heard_s or ((entry or node in present) and self._deadlines.get(node, now_s) >= now_s):
                reached = entry.reached.get(stream) if entry else None
                routers.append(RouterState(node, entry.latest.name if entry else "", record, reached or frozenset()))
        return routers


def _from_record(record: NodeRecord, stream: str, source: Source) -> StreamReport:
    """Derive a stream's report from a node record.

    The first releases do not say what they follow, so a node without any version is assumed to follow everything.
    """
    if not matches_stream(record.follow, stream):
        return StreamReport(stream, Role.NONE)
    for head in record.all_heads:
        if head.stream == stream:
            return StreamReport(stream, Role.ROLLOUT, (head.epoch, head.version))
    return StreamReport(stream, Role.ROLLOUT if source is Source.PENDING or not record.heads else Role.NONE)
