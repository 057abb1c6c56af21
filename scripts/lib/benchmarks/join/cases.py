"""The cases of the benchmark. Each gets its name and a swarm without nodes, and yields what it has measured."""

from __future__ import annotations

import contextlib
import os
import statistics
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from local_fleet import Node
from local_fleet.local_servers import run_nginx
from local_fleet.nodes import Settings
from local_fleet.polling import until
from measuring.processes import cpu_s, proc_bytes

from benchmarks.step import footprint, meter
from benchmarks.step.fleet import STREAM, TIMEOUT_S
from benchmarks.step.meter import Meter
from patchswarm.daemon.client.delta import Delta

from .results import JOIN, UPLOAD, Result, of_join, of_pass
from .swarm import SITE, Swarm, files_version, follow, has_logged, traffic

STEPS = 20
MANY_STEPS = 100
CROWD = 8
SEVERAL = 4
SLOW_JOIN_S = 20
STEP_PAUSE_S = 2.0
_LEAST_RATE_BYTES = 20 << 20
"""Below 16 MiB/s, blocks would take another path."""
_SYNC_S = 1.0
_QUIET_STEPS = 3
_MOST_STEPS = 100


def snapshot(title: str, swarm: Swarm, steps: int) -> Iterator[Result]:
    """Measure a host that joins an empty site from the first version's snapshot, with so many steps after it."""
    swarm.start_trainers()
    swarm.publish()
    for _ in range(steps):
        swarm.step()
    yield _together(title, swarm, swarm.hosts([SITE]))


def beside_neighbor(title: str, swarm: Swarm, steps: int, count: int) -> Iterator[Result]:
    """Measure hosts that join together beside one that is ahead of its files."""
    swarm.start_trainers()
    swarm.publish()
    swarm.neighbor(steps)
    yield _together(title, swarm, swarm.hosts([SITE] * count))


def staggered(title: str, swarm: Swarm) -> Iterator[Result]:
    """Measure hosts that each begin when the last has a fifth of the model, and a step later."""
    swarm.start_trainers()
    swarm.publish()
    swarm.neighbor(STEPS)
    hosts = swarm.hosts([SITE] * SEVERAL, _slowed(swarm))
    with swarm.measuring(len(hosts)) as span:
        for host in hosts:
            follow(host)
            _await_download(swarm, host, 1 / 5)
            swarm.step()
        swarm.wait_for(hosts)
    result = of_join(title, swarm, span, hosts, UPLOAD)
    result.figures["versions of the joined files"] = len(set(map(files_version, hosts)))
    yield result


def two_sites(title: str, swarm: Swarm, *, has_snapshot: bool) -> Iterator[Result]:
    """Measure hosts that join two empty sites together. Without a snapshot, blocks must cross between sites."""
    swarm.start_trainers()
    if has_snapshot:
        swarm.publish()
    else:
        swarm.publish_base()
    swarm.neighbor(STEPS)
    yield _together(title, swarm, swarm.hosts(["east", "west"] * (CROWD // 2)), UPLOAD)


def mirror(title: str, swarm: Swarm) -> Iterator[Result]:
    """Measure hosts that join together while the head is down. nginx serves the mirror's directory."""
    (folder := swarm.fleet.root / "mirror").mkdir()
    url, server = swarm.stack.enter_context(run_nginx(folder, swarm.fleet.root / "nginx"))
    swarm.start_trainers(config={"mirror": {"url": folder.as_uri()}})
    swarm.publish()
    until(partial(has_logged, swarm.fleet.head, "mirrored"), "the version is mirrored")
    hosts = swarm.hosts([SITE] * SEVERAL, {"mirror": {"url": url}})
    until(lambda: all(len(host.client.peers()) == len(hosts) for host in hosts), "the hosts know each other")
    swarm.fleet.head.stop()
    began_s, sent_bytes = cpu_s(server), proc_bytes(server, "io", "wchar")
    with swarm.measuring(len(hosts)) as span:
        follow(*hosts)
        swarm.wait_for(hosts)
    spent = {"CPU": cpu_s(server) - began_s, "sent": proc_bytes(server, "io", "wchar") - sent_bytes}
    span.nodes["mirror"] = dict.fromkeys(span.nodes[hosts[0].name], 0.0) | spent
    yield of_join(title, swarm, span, hosts, UPLOAD)


def sharded(title: str, swarm: Swarm) -> Iterator[Result]:
    """Measure the first publish from two trainer nodes, a join from its snapshot, and one beside that host."""
    swarm.start_trainers(2)
    with swarm.measuring(2) as span:
        swarm.publish()
    yield of_pass(f"{title}, first publish", swarm, span, list(span.nodes))
    (first,) = swarm.hosts([SITE])
    yield _together(f"{title}, snapshot", swarm, [first])
    swarm.run_ahead(first, STEPS)
    yield _together(f"{title}, neighbor", swarm, swarm.hosts([SITE]))


def rebuilding(title: str, swarm: Swarm, trainers: int, bands: int | str = "auto") -> Iterator[Result]:
    """Measure a join whose neighbor takes a step and rebuilds its files after a third of it, and after two thirds."""
    swarm.start_trainers(trainers, {f"stream.{STREAM}": {"bands": bands}})
    swarm.publish()
    neighbor = swarm.neighbor(0)
    for _ in range(STEPS if bands == "auto" else 1):  # it rebuilds for each step that has several bands
        swarm.step()
    swarm.wait_for([neighbor])
    (host,) = swarm.hosts([SITE], _slowed(swarm))
    with swarm.measuring(2) as span, _syncing(host):
        follow(host)
        for share in 1 / 3, 2 / 3:
            _await_download(swarm, host, share)
            swarm.step()
            _rebuild(swarm, neighbor)
        swarm.wait_for([host])
    yield of_join(title, swarm, span, [host], {"downloaded per joiner": 1.1, "written per joiner": 1.1})


def busy(title: str, swarm: Swarm) -> Iterator[Result]:
    """Measure a join from each source in turn, while the trainer publishes every few seconds."""
    swarm.start_trainers()
    swarm.publish()
    base = {f"stream.{STREAM}": {"base": str(swarm.copy_of_model())}}
    for _ in range(STEPS):
        swarm.step()
    for source, config in ("snapshot", {}), ("neighbor", {}), ("base", base):  # the first is the second's neighbor
        (host,) = swarm.hosts([SITE], {**_slowed(swarm), **config})
        with swarm.measuring() as span, _syncing(host):
            steps = _catch_up(swarm, host)
            _take_deltas(swarm, host)
        result = of_join(f"{title}, {source}", swarm, span, [host], UPLOAD | {"written per joiner": 2.2})
        before = Meter.of(host).written_bytes()
        with _syncing(host):
            _rebuild(swarm, host)
        result.figures["written by a later rebuild"] = (
            Meter.of(host).written_bytes() - before
        ) / swarm.model.size_bytes
        result.figures["steps until it has caught up"] = steps
        swarm.check([host])
        yield result


def supplier(title: str, swarm: Swarm) -> Iterator[Result]:
    """Time a host's steps while it supplies one joiner after another, and between those joins."""
    swarm.start_trainers()
    swarm.publish()
    neighbor, size_bytes = swarm.neighbor(STEPS), swarm.model.size_bytes
    alone_s: list[float] = []
    supplying_s: list[float] = []
    with swarm.measuring(0) as span:
        for _ in range(SEVERAL):
            (host,) = swarm.hosts([SITE])
            for thread in Path(f"/proc/{host.pid}/task").iterdir():  # a real joiner has cores of its own
                with contextlib.suppress(ProcessLookupError):
                    os.setpriority(os.PRIO_PROCESS, int(thread.name), 19)
            alone_s += [_timed_step(swarm, neighbor) for _ in range(_QUIET_STEPS)]
            follow(host)
            _await_download(swarm, host, 1 / 20)
            times_s = [_timed_step(swarm, neighbor)]
            while not _has_downloaded(host, size_bytes) and len(times_s) < STEPS:
                times_s.append(_timed_step(swarm, neighbor))
            supplying_s += times_s[:-1] or times_s  # the download may have ended before the last step
            swarm.wait_for([host])
            swarm.check([host])
            host.stop()
    alone, supplying = statistics.median(alone_s), statistics.median(supplying_s)
    figures = {
        "step time over that without joiners": supplying / alone,
        "step time without joiners": alone,
        "step time with a joiner": supplying,
        "steps with a joiner": len(supplying_s),
    }
    yield Result(title, span, figures, {"step time over that without joiners": 1.2})


def first_publish(title: str, swarm: Swarm) -> Iterator[Result]:
    """Measure the head while it publishes a stream's first version."""
    swarm.start_trainers()
    with swarm.measuring() as span:
        swarm.publish()
    yield of_pass(title, swarm, span, ["head"])


def rebuild(title: str, swarm: Swarm) -> Iterator[Result]:
    """Measure a host whose files are rebuilt for a lease, as before an engine's restart."""
    swarm.start_trainers()
    swarm.publish()
    host = swarm.neighbor(0)
    for steps in STEPS, MANY_STEPS:
        swarm.run_ahead(host, steps)
        with swarm.measuring() as span:
            _rebuild(swarm, host)
        swarm.check([host])
        yield of_pass(f"{title}, {steps} steps", swarm, span, [host.name])


def _together(title: str, swarm: Swarm, hosts: Sequence[Node], limits: Mapping[str, float] = JOIN) -> Result:
    with swarm.measuring(len(hosts)) as span:
        follow(*hosts)
        swarm.wait_for(hosts)
    return of_join(title, swarm, span, hosts, limits)


def _slowed(swarm: Swarm) -> Settings:
    """Return the settings of a host whose join lasts long enough for something to happen meanwhile."""
    return {"limits": {"download": f"{max(swarm.model.size_bytes // SLOW_JOIN_S, _LEAST_RATE_BYTES)}B/s"}}


def _syncing(host: Node) -> contextlib.AbstractContextManager[None]:
    """Sync a host's files every second, as the kernel does all the time with a model that is larger than the memory."""
    return meter.repeating(partial(footprint.write_back, host.home, host.pid), _SYNC_S)


def _has_downloaded(host: Node, size_bytes: float) -> bool:
    """Return whether a joiner has received so much, or needs no more."""
    return traffic(host)["received"] >= size_bytes or has_logged(host, "committed")


def _await_download(swarm: Swarm, host: Node, share: float) -> None:
    until(partial(_has_downloaded, host, share * swarm.model.size_bytes), f"{host.name} downloads", TIMEOUT_S)


def _rebuild(swarm: Swarm, host: Node) -> None:
    swarm.wait_for([host])
    with host.client.lease(STREAM, swarm.version):
        pass


def _catch_up(swarm: Swarm, host: Node) -> int:
    """Publish until a joiner has a version before the next is due, and return the number of steps."""
    follow(host)
    for steps in range(1, _MOST_STEPS + 1):
        swarm.step()
        if host.client.wait(STREAM, swarm.version, STEP_PAUSE_S):
            return steps
    raise SystemExit(f"{host.name} has not caught up after {_MOST_STEPS} steps")


def _take_deltas(swarm: Swarm, host: Node) -> None:
    """Do what an engine does after it has loaded the files. Exit if that makes the host rebuild them."""
    loaded = files_version(host)
    for version in range(loaded, swarm.version):
        host.client.delta(STREAM, version, version + 1, relative=True)
    for _ in range(2):
        _timed_step(swarm, host)
    if files_version(host) != loaded:
        raise SystemExit(f"{host.name} has rebuilt its files instead of handing out deltas")


def _timed_step(swarm: Swarm, host: Node) -> float:
    """Publish a step and check its delta. Return the seconds from its announcement until a host's reader has it."""
    start = swarm.version

    def read() -> tuple[Delta, float]:
        return host.client.delta(STREAM, start, start + 1, wait_s=TIMEOUT_S, relative=True), time.time()

    reader = swarm.readers.submit(read)
    swarm.step()
    delta, arrived_at = reader.result()
    swarm.model.check(delta, relative=True)
    swarm.wait_for([host])
    life = next(each for each in host.client.lives(STREAM) if each.version > start)
    return arrived_at - life.moments["announced"]


CASES: dict[str, Callable[[str, Swarm], Iterator[Result]]] = {
    "snapshot": partial(snapshot, steps=0),
    "snapshot-steps": lambda title, swarm: snapshot(title, swarm, STEPS),
    "neighbor": lambda title, swarm: beside_neighbor(title, swarm, STEPS, 1),
    "eight": lambda title, swarm: beside_neighbor(title, swarm, STEPS, CROWD),
    "100-steps": lambda title, swarm: beside_neighbor(title, swarm, MANY_STEPS, 1),
    "sharded": sharded,
    "staggered": staggered,
    "sites": partial(two_sites, has_snapshot=True),
    "sites-blocks": partial(two_sites, has_snapshot=False),
    "mirror": mirror,
    "rebuilding": partial(rebuilding, trainers=1),
    "sharded-rebuilding": partial(rebuilding, trainers=2),
    "banded-rebuilding": partial(rebuilding, trainers=2, bands=4),
    "busy": busy,
    "supplier": supplier,
    "first-publish": first_publish,
    "rebuild": rebuild,
}
