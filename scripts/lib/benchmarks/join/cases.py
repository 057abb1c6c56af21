"""The cases of the benchmark. Each gets a swarm that has no nodes yet, and yields what it has measured."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from local_fleet import Node

from benchmarks.step.fleet import STREAM, Figures

from . import baseline
from .swarm import SITE, Span, Swarm, follow, source_of

GIB = 1 << 30
STEPS = 20
MANY_STEPS = 100
CROWD = 8

SERIAL_S_PER_GIB = 0.1
UPLOAD = {"uploaded by the senders": 1.5}
JOIN = UPLOAD | {
    "CPU over the baseline's": 1.3,
    **{f"{end} {clock}": SERIAL_S_PER_GIB for end in ("receiver", "sender") for clock in ("GIL", "loop")},
}


@dataclass(frozen=True)
class Result:
    """The figures of one measurement, and the limits of those that have one."""

    title: str
    span: Span
    figures: Figures
    limits: Mapping[str, float]
    sources: list[str] = field(default_factory=list)
    """What each joiner has joined from."""


def snapshot(swarm: Swarm) -> Iterator[Result]:
    """Measure a host that joins the first version."""
    swarm.start_trainers()
    swarm.publish()
    yield _together("snapshot", swarm, swarm.hosts([SITE]))


def from_neighbor(title: str, swarm: Swarm, *, steps: int = 0, count: int = 1) -> Iterator[Result]:
    """Measure hosts that join together beside one that is ahead of its files."""
    swarm.start_trainers()
    swarm.publish()
    swarm.neighbor(steps or STEPS)
    yield _together(title, swarm, swarm.hosts([SITE] * count))


def first_publish(swarm: Swarm) -> Iterator[Result]:
    """Measure the head while it publishes a stream's first version."""
    swarm.start_trainers()
    with swarm.measuring() as span:
        swarm.publish()
    yield _work("first-publish", swarm, span, ["head"])


def rebuild(swarm: Swarm) -> Iterator[Result]:
    """Measure a host whose files are rebuilt for a lease, as before an engine's restart."""
    swarm.start_trainers()
    swarm.publish()
    host = swarm.neighbor(0)
    for steps in STEPS, MANY_STEPS:
        swarm.run_ahead(host, steps)
        with swarm.measuring() as span, host.client.lease(STREAM, swarm.version):
            pass
        swarm.check([host])
        yield _work(f"rebuild after {steps} steps", swarm, span, [host.name])


def _together(title: str, swarm: Swarm, hosts: Sequence[Node], limits: Mapping[str, float] = JOIN) -> Result:
    with swarm.measuring(len(hosts)) as span:
        _join(swarm, hosts)
    return _joined(title, swarm, span, hosts, limits)


def _join(swarm: Swarm, hosts: Sequence[Node]) -> None:
    follow(*hosts)
    for host in hosts:
        host.reach(STREAM, swarm.version)


def _joined(title: str, swarm: Swarm, span: Span, hosts: Sequence[Node], limits: Mapping[str, float]) -> Result:
    """Check the hosts' files, run the baseline, and work out a join's figures. All other nodes are its senders."""
    swarm.check(hosts)
    size_bytes, names = swarm.model.size_bytes, {host.name for host in hosts}
    gib, copy_s = size_bytes / GIB, baseline.cpu_per_copy_s(swarm.model.file, swarm.setup.disk)
    receivers = [spent for name, spent in span.nodes.items() if name in names]
    senders = [spent for name, spent in span.nodes.items() if name not in names]
    receiver = {key: statistics.fmean(each[key] for each in receivers) for key in receivers[0]}
    sender = {key: sum(each[key] for each in senders) for key in receivers[0]}
    uploaded = sender["sent"] / size_bytes
    figures = {
        "CPU over the baseline's": (receiver["CPU"] + sender["CPU"] / len(hosts)) / copy_s,
        "baseline CPU": copy_s / gib,
        **{f"receiver {clock}": receiver[clock] / gib for clock in ("CPU", "GIL", "loop")},
        **{f"sender {clock}": sender[clock] / gib / max(uploaded, 1) for clock in ("CPU", "GIL", "loop")},
        "uploaded by the senders": uploaded,
        "passed on by the joiners": receiver["sent"] * len(hosts) / size_bytes,
        "downloaded per joiner": receiver["received"] / size_bytes,
        "written per joiner": receiver["written"] / size_bytes,
        "receiver heap": max(each["heap"] for each in receivers) / 1e9,
        "sender heap": max(each["heap"] for each in senders) / 1e9,
    }
    return Result(title, span, figures, limits, [source_of(host) for host in hosts])


def _work(title: str, swarm: Swarm, span: Span, names: Sequence[str]) -> Result:
    """Work out the figures of some daemons that have passed over the model once between them."""
    gib, daemons = swarm.model.size_bytes / GIB, [span.nodes[name] for name in names]
    figures = {clock: sum(each[clock] for each in daemons) / gib for clock in ("CPU", "GIL", "loop")}
    figures["heap"] = max(each["heap"] for each in daemons) / 1e9
    return Result(title, span, figures, dict.fromkeys(("GIL", "loop"), SERIAL_S_PER_GIB))


CASES: dict[str, Callable[[Swarm], Iterator[Result]]] = {
    "snapshot": snapshot,
    "neighbor": partial(from_neighbor, "neighbor"),
    "eight": lambda swarm: from_neighbor("eight", swarm, count=CROWD),
    "100-steps": lambda swarm: from_neighbor("100-steps", swarm, steps=MANY_STEPS),
    "first-publish": first_publish,
    "rebuild": rebuild,
}
