"""Merge the hosts of a stream's formats into one fleet.

Each format's stream has its own epochs. The merged fleet shifts them so that each format's current one is the main
stream's. Versions can then be compared across formats, and barriers need not know of them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from msgspec import structs

from ..wire.manifest import FORMAT_TAG_BYTES
from ..wire.reports import GatewayReport, Order, Role
from .fleet_table import HostState
from .formats import RUN_UP, SEPARATOR, Member, formats_of, tags_of
from .records import Records

GAP_S: Final = 45.0
"""For this long, a format that lacks the newest step is assumed to be still publishing it."""
_ROLES: Final = {Role.WORKER: 0, Role.ROLLOUT: 1, Role.PUBLISHER: 2}


class Span:
    """A stream and its formats at one moment. With `alone`, or without formats, it is that stream only."""

    def __init__(self, records: Records, stream: str, *, alone: bool = False) -> None:
        self._records = records
        self.stream = stream
        self.members = [] if alone else formats_of(records, stream)
        self.streams = list(dict.fromkeys([stream, *(each.stream for each in self.members)]))
        header = records.head_header(stream)
        own = (header.epoch, header.version) if header else max(records.published(stream), default=None)
        self.epoch = own[0] if own else records.next_epoch(stream)
        headers = (each.latest for each in self.members)
        self._newest = max(headers, key=lambda each: (each.version < RUN_UP, each.version), default=None)
        self.latest: Order | None = (self.epoch, self._newest.version) if self._newest else own

    def published(self) -> Sequence[Order]:
        """Return the announced versions in ascending order. With formats, those of any format, in the current epoch."""
        if not self._newest:
            return self._records.published(self.stream)
        numbers = {number for each in self.streams for _, number in self._records.published(each)}
        return [(self.epoch, each) for each in sorted(numbers) if each <= self._newest.version]

    def awaited(self, version: int) -> list[tuple[str, Order]]:
        """Return each stream in which hosts can serve a published version, with that stream's (epoch, version)."""
        if not self.members:
            return [(self.stream, (self.epoch, version))]
        having = (each for each in self.members if not each.is_dropped and each.latest.version >= version)
        return [(each.stream, (each.latest.epoch, version)) for each in having]

    def gaps(self, version: int) -> dict[Member, str]:
        """Return the formats that lack a version which another one has, each with the problem of its hosts."""
        if self.latest is None or version > self.latest[1]:
            return {}
        return {
            each: f"version {version} is not published in the format {each.name}: that publish has died or is slow"
            for each in self.members
            if not each.is_dropped and each.latest.version < version
        }

    def awaits_format(self, version: int) -> bool:
        """Return whether a version names a new format that is not published yet, so that its hosts are unknown."""
        if not (self._newest and self._newest.format and self._newest.version == version):
            return False
        tags, records = self._newest.format.tags, self._records
        awaited = {tags[at : at + FORMAT_TAG_BYTES] for at in range(0, len(tags), FORMAT_TAG_BYTES)}
        deleted = (each.rpartition(SEPARATOR) for each in records.deleted if records.is_deleted(each))
        names = [*(each.name for each in self.members), *(name for main, _, name in deleted if main == self.stream)]
        return bool(awaited - {tags_of([name]) for name in names})

    def merge(self, hosts: Mapping[str, list[HostState]], problems: Mapping[Member, str]) -> list[HostState]:
        """List each node under the format that it serves, given the hosts of each of `streams`.

        A node is listed more than once only if it has engines in several formats. `problems` has the problem to report
        for each format's hosts.
        """
        if not self.members:
            return hosts[self.stream]
        serving: list[tuple[HostState, Member]] = []
        others: dict[bytes, tuple[HostState, Member]] = {}
        for member in sorted(self.members, key=lambda each: each.is_dropped):
            for host in hosts[member.stream]:
                if host.report.gateways or host.report.aside:
                    serving.append((host, member))
                elif not (best := others.get(host.node)) or _ROLES[host.report.role] > _ROLES[best[0].report.role]:
                    others[host.node] = host, member
        for host, _ in serving:
            others.pop(host.node, None)
        troubles = {member.name: text for member, text in problems.items()}
        return [self._merged(host, each, troubles.get(each.name, "")) for host, each in (*serving, *others.values())]

    def counted(self, hosts: Iterable[HostState]) -> list[HostState]:
        """Return the merged hosts as a barrier counts them: each node once, and none of a dropped format."""
        if not self.members:
            return list(hosts)
        nodes: dict[bytes, HostState] = {}
        for host in (each for each in hosts if not each.is_dropped):
            nodes[host.node] = _combined([other, host]) if (other := nodes.get(host.node)) else host
        return list(nodes.values())

    def _merged(self, host: HostState, member: Member, problem: str) -> HostState:
        # A format whose latest number is above the newest has it from a replaced key.
        is_void = self.latest is not None and member.latest.version > self.latest[1]
        if shift := self.epoch - member.latest.epoch - is_void:
            host = _shifted(host, shift)
        report = host.report
        if (report.gateways or report.role is Role.ROLLOUT) and member.is_dropped:
            problem = f"the format {member.name} was dropped after version {member.latest.version}"
            gateways = tuple(structs.replace(each, problem=problem) for each in report.gateways)
            report = structs.replace(report, gateways=gateways, problem=problem)
        elif (report.gateways or report.role is Role.ROLLOUT) and problem and not report.problem:
            report = structs.replace(report, problem=problem)
        return replace(host, report=report, format=member.name, is_dropped=member.is_dropped)


def _shifted(host: HostState, shift: int) -> HostState:
    def moved(order: Order) -> Order:
        return max(order[0] + shift, 0), order[1]

    def gateway(each: GatewayReport) -> GatewayReport:
        if (settings := each.settings) and settings.refused_through:
            settings = structs.replace(settings, refused_through=moved(settings.refused_through))
        return structs.replace(each, serving=each.serving and moved(each.serving), settings=settings)

    old = host.report
    gateways, aside = tuple(map(gateway, old.gateways)), tuple(map(gateway, old.aside))
    report = structs.replace(old, committed=old.committed and moved(old.committed), gateways=gateways, aside=aside)
    return replace(host, report=report, call=host.call and structs.replace(host.call, latest=moved(host.call.latest)))


def _combined(rows: Sequence[HostState]) -> HostState:
    """Return one node's state in the format in which it is furthest behind, with the engines of all."""
    working = [each for each in rows if each.report.gateways] or [each for each in rows if each.held_at is None] or rows
    worst = min(working, key=lambda each: (each.report.committed or (0, 0), each.serving or (0, 0)))
    gateways = tuple(one for each in working for one in each.report.gateways)
    problem = next(filter(None, (each.report.problem for each in working)), "")
    return replace(worst, report=structs.replace(worst.report, gateways=gateways, problem=problem))
