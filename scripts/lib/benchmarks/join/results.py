"""Work out the figures of a measurement, and say which have limits."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from local_fleet import Node

from benchmarks.step.fleet import Figures

from . import baseline
from .swarm import Span, Swarm, source_of

GIB = 1 << 30
SERIAL_S_PER_GIB = 0.1
UPLOAD = {"uploaded by the senders": 1.5}
JOIN = UPLOAD | {
    "CPU over the baseline's": 1.3,
    **{f"{end} {clock}": SERIAL_S_PER_GIB for end in ("receiver", "sender") for clock in ("GIL", "loop")},
}
_CLOCKS = ("CPU", "GIL", "loop")


@dataclass(frozen=True)
class Result:
    """The figures of one measurement, and the limits of those that have one."""

    title: str
    span: Span
    figures: Figures
    limits: Mapping[str, float]
    sources: list[str] = field(default_factory=list)
    """What each joiner has joined from."""


def of_join(title: str, swarm: Swarm, span: Span, hosts: Sequence[Node], limits: Mapping[str, float]) -> Result:
    """Check the joiners' files, run the baseline, and return the join's result."""
    swarm.check(hosts)
    copy_s = baseline.cpu_per_copy_s(swarm.model.file, swarm.setup.disk)
    figures = join_figures(span, {host.name for host in hosts}, swarm.model.size_bytes, copy_s)
    return Result(title, span, figures, limits, [source_of(host) for host in hosts])


def join_figures(span: Span, joiners: set[str], size_bytes: int, copy_s: float) -> Figures:
    """Return a join's figures. All other nodes are its senders, and one copy costs the baseline `copy_s`.

    The joiners' times are means per GiB of the model. The senders' are sums per GiB of their upload, if that is larger.
    """
    receivers = [spent for name, spent in span.nodes.items() if name in joiners]
    senders = [spent for name, spent in span.nodes.items() if name not in joiners]
    receiver = {key: statistics.fmean(each[key] for each in receivers) for key in receivers[0]}
    sender = {key: sum(each[key] for each in senders) for key in receivers[0]}
    gib, uploaded = size_bytes / GIB, sender["sent"] / size_bytes
    return {
        "CPU over the baseline's": (receiver["CPU"] + sender["CPU"] / len(joiners)) / copy_s,
        "baseline CPU": copy_s / gib,
        **{f"receiver {clock}": receiver[clock] / gib for clock in _CLOCKS},
        **{f"sender {clock}": sender[clock] / gib / max(uploaded, 1) for clock in _CLOCKS},
        "uploaded by the senders": uploaded,
        "passed on by the joiners": receiver["sent"] * len(joiners) / size_bytes,
        "downloaded per joiner": receiver["received"] / size_bytes,
        "written per joiner": receiver["written"] / size_bytes,
        "receiver heap": max(each["heap"] for each in receivers) / 1e9,
        "sender heap": max(each["heap"] for each in senders) / 1e9,
    }


def of_pass(title: str, swarm: Swarm, span: Span, names: Sequence[str]) -> Result:
    """Return the result of daemons that have passed over the model once between them."""
    gib, daemons = swarm.model.size_bytes / GIB, [span.nodes[name] for name in names]
    figures = {clock: sum(each[clock] for each in daemons) / gib for clock in _CLOCKS}
    figures["heap"] = max(each["heap"] for each in daemons) / 1e9
    return Result(title, span, figures, dict.fromkeys(("GIL", "loop"), SERIAL_S_PER_GIB))
