"""Judge the fleet's engine settings: against the declaration, against each other, and for a barrier.

Invariant: only an engine's own gateway takes it out of service. Other hosts' reports can only cause a warning.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

from ....protocol.gossip.barrier import counts
from ....protocol.gossip.fleet_table import HostState
from ....protocol.wire.reports import GatewayReport, Order, Role, SettingsReport, declaration_id
from ...config.units import format_names
from ...ipc.actual_settings import ActualSettings
from ...ipc.engine_settings import Declaration, Value
from ...ipc.fleet import FleetHost, printable

REFUSED_S: Final = 10.0
"""How long all hosts must refuse a version before a barrier gives up."""
_RETURN_S: Final = 600.0
"""For this long after its last contact, an offline host is expected back."""
_LINES: Final = 5
_NAMED: Final = 3
_OLDER: Final = "its gateway or daemon does not report engine settings, as in 0.4.0 and older"


class FleetSettings:
    """The settings of one format's online engines. `is_latest` says that `declared` is the latest version's."""

    def __init__(self, hosts: Iterable[HostState] = (), declared: str = "", *, is_latest: bool = False) -> None:
        self.is_declared = bool(declared)
        self._declaration = declaration_id(declared) if is_latest else None
        given = Declaration.decode(declared).settings.given()
        gateways = (each for host in hosts if host.online for each in host.report.gateways)
        kinds = Counter(each.settings.values for each in gateways if each.settings)
        votes: defaultdict[str, Counter[Value]] = defaultdict(Counter)
        for data, engines in kinds.items():
            for name, value in ActualSettings.decode(data).values.items():
                votes[name][value] += engines
        self._disputed = {name: each for name, each in votes.items() if len(each) > 1 and name not in given}
        self._leading = {name: each.most_common(2) for name, each in self._disputed.items()}
        self._differences = {data: self._difference(ActualSettings.decode(data)) for data in kinds}

    def _difference(self, actual: ActualSettings) -> str:
        """Name the flags in which an engine differs from the majority. A tie counts as a difference for both sides."""
        found = []
        for name, votes in self._disputed.items():
            if (own := actual.values.get(name)) is not None:
                other, engines = next(each for each in self._leading[name] if each[0] != own)
                if engines >= votes[own]:
                    others = "1 other has" if engines == 1 else f"{engines} others have"
                    found.append(f"{actual.flag(name, own)}, but {others} {actual.flag(name, other)}")
        more = f"; and {len(found) - _NAMED} more" if len(found) > _NAMED else ""
        return f"the engine has {'; '.join(found[:_NAMED])}{more}" if found else ""

    def of(self, gateway: GatewayReport | None) -> tuple[str, str]:
        """Return `FleetGateway.settings` and its note. None is the engine of a host that sends no reports."""
        if gateway is None or (report := gateway.settings) is None:
            return ("unchecked", f"settings unchecked: {_OLDER}") if self.is_declared else ("", "")
        is_outdated = self._declaration not in (None, report.declaration) and gateway.held_at is None
        if is_outdated and report.verdict != "refused":
            report = SettingsReport(report.values)  # it has yet to judge the newest declaration
        note = f"settings unchecked: {report.note}" if report.verdict == "unchecked" else report.note
        if report.verdict != "refused" and (difference := self._differences.get(report.values)):
            return "differs", "; ".join(filter(None, [note, difference]))
        return report.verdict, note


def summary(hosts: Iterable[FleetHost]) -> list[str]:
    """Group the online hosts by their notes, in a few lines. Refusals come first, and then the largest groups."""
    groups: defaultdict[tuple[bool, str], dict[str, str]] = defaultdict(dict)
    for host in (each for each in hosts if each.online):
        notes = [(each.settings == "refused", each.settings_note) for each in host.gateways] or [(False, host.warning)]
        for key in (each for each in notes if each[1]):
            groups[key][host.node] = f"{host.name} ({host.format})" if host.format else host.name
    lines = []
    for is_refused, note in sorted(groups, key=lambda key: (not key[0], -len(groups[key]), key))[:_LINES]:
        who = format_names(list(groups[is_refused, note].values()))
        lines.append(printable(f"{'no rollouts on' if is_refused else 'on'} {who}: {note}"))
    if len(groups) > _LINES:
        lines.append(f"'patchswarm fleet' shows {len(groups) - _LINES} more findings about engine settings")
    return lines


def refusing(hosts: Iterable[HostState]) -> list[HostState]:
    """Return the online hosts that barriers leave out because of their settings."""
    return [each for each in hosts if each.online and not each.report.gateways and _refused_through(each)]


def all_refuse(hosts: Sequence[HostState], target: Order) -> bool:
    """Return whether every host refuses a version. A host that has only just gone offline may yet serve it."""
    for each in hosts:
        is_rollout = each.report.gateways or each.report.role is Role.ROLLOUT
        if counts(each, "serving") or (is_rollout and each.age_s < _RETURN_S):
            return False
    orders = [order for each in refusing(hosts) for order in _refused_through(each)]
    return bool(orders) and min(orders) >= target


def _refused_through(host: HostState) -> list[Order]:
    reports = (each.settings for each in host.report.aside if each.held_at is None)
    return [each.refused_through for each in reports if each and each.refused_through]
