"""Measure on loopback links what streaming gains, and patchswarm beside XOR + zstd and a full copy."""

from __future__ import annotations

import os
import shutil
import signal
import statistics
import time
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import Final

from local_fleet import LocalFleet, Node, scratch, sha256_of_files
from local_fleet.polling import until
from measuring.targets import Target

from patchswarm.daemon.ipc.schemas import PublishResult

from .model import Model
from .rivals import WAIT_S, delta_folder, full_copy, megabytes, same

STREAM: Final = "bench"
SHARE: Final = 0.01
"""Of all values, that a step changes."""

MEMORY: Final = Path("/dev/shm")  # noqa: S108 - made unique below
STREAM_LIMIT: Final = 0.6
RIVAL_LIMIT: Final = 3.0


Say = Callable[[str, object], None]
"""Notes a figure under a name."""


def _publish(
    fleet: LocalFleet, directory: Path, *, streamed: bool = True
) -> tuple[float, dict[str, float], PublishResult]:
    """Publish. Return the seconds until the last host has committed, those until each stage, and the result."""
    (head, *hosts), began = fleet.nodes.values(), time.time()
    result = head.client.publish(directory, stream=STREAM, streamed=streamed)
    for host in hosts:
        host.reach(STREAM, result.version, WAIT_S)
    took = time.time() - began
    lives = [until(partial(_moments, host, result.version), "the commit is noted") for host in hosts]
    last = {name: max(life[name] for life in lives) - began for name in lives[0] if all(name in life for life in lives)}
    settle(hosts, STREAM, result.version)
    return took, {"encode": result.seconds["total"], **last}, result


def _check(fleet: LocalFleet, directory: Path) -> None:
    truth = sha256_of_files(directory)
    for host in fleet.nodes.values():
        if host is not fleet.head and not host.holds(STREAM, None, truth):
            raise SystemExit(f"error: {host.name} holds other bytes than the trainer")


def settle(nodes: Iterable[Node], stream: str, version: int) -> None:
    """Wait until every node's slot behind has a version as well."""
    for node in nodes:
        until((node.home / "slots" / stream / f".twin-{version}").exists, f"{node.name} has a standby slot", WAIT_S)


def _moments(node: Node, version: int) -> dict[str, float] | None:
    """Return a version's timeline on a node, in Unix seconds. The commit is noted just after readers learn of it."""
    found = next(life.moments for life in node.client.lives(STREAM) if life.version == version)
    return found if "committed" in found else None


def streaming(size: int, rounds: int, say: Say) -> list[Target]:
    """The gain of streaming, over a link that takes as long as encoding; head and host have a core each."""
    cores = sorted(os.sched_getaffinity(0))
    with scratch(MEMORY) as folder, LocalFleet(folder) as fleet:
        for name, core in ("head", cores[0]), ("host", cores[-1]):
            fleet.enrol(Node(folder, name, "a", enter=("taskset", "-c", str(core)))).start()
        trainer = Model(folder / "trainer", size)
        _publish(fleet, trainer.directory)
        trainer.step(SHARE, 0)
        _publish(fleet, trainer.directory)
        trainer.step(SHARE, 1)
        _, stages, result = _publish(fleet, trainer.directory, streamed=False)
        say("encode, alone", stages["encode"])
        say("rebuild, alone", stages["committed"] - stages["complete"])
        fleet.head.configure({"limits": {"upload": f"{round(8 * result.patch_bytes / stages['encode'])}bit/s"}})
        os.kill(fleet.head.pid, signal.SIGHUP)
        time.sleep(1.0)
        took: dict[bool, list[float]] = {True: [], False: []}
        for number in range(2 * rounds):
            trainer.step(SHARE, 2 + number)
            streamed = number % 2 == 0
            seconds, stages, _ = _publish(fleet, trainer.directory, streamed=streamed)
            took[streamed].append(seconds)
            say("streamed" if streamed else "not streamed", {name: round(value, 2) for name, value in stages.items()})
        _check(fleet, trainer.directory)
        ratio = statistics.median(took[True]) / statistics.median(took[False])
    say("streamed, seconds", statistics.median(took[True]))
    say("not streamed, seconds", statistics.median(took[False]))
    return [Target("streamed over not streamed", ratio, STREAM_LIMIT, unit="x")]


def local(size: int, hosts: int, rounds: int, say: Say) -> list[Target]:
    """The same steps to some hosts on unlimited local links: ours, the delta folder, the full copy."""
    ours, folder_s = [], []
    with scratch(MEMORY) as root:
        trainer = Model(root / "trainer", size)
        with scratch(root) as homes, LocalFleet(homes) as fleet:
            fleet.add_head("a")
            for number in range(hosts):
                fleet.add(f"host-{number}", "a")
            _publish(fleet, trainer.directory)
            for number in range(rounds + 1):
                trainer.step(SHARE, number)
                seconds, _, result = _publish(fleet, trainer.directory)
                if number:
                    ours.append(seconds)
            _check(fleet, trainer.directory)
        say("patchswarm, MB", result.patch_bytes / 1e6)
        old = root / "old"
        shutil.copytree(trainer.directory, old)
        held = [root / f"host-{number}" for number in range(hosts)]
        copy_s = [full_copy(trainer.directory, held) for _ in range(rounds)]
        for number in range(rounds):
            trainer.step(SHARE, 100 + number)
            folder_s.append(delta_folder(old, trainer.directory, root / "delta", held))
            shutil.rmtree(old)
            shutil.copytree(trainer.directory, old)
        say("delta folder, MB", megabytes(root / "delta"))
        if not all(same(old, directory) for directory in held):
            raise SystemExit("error: after XOR + zstd, a host holds other bytes than the trainer")
    for name, times in (("patchswarm", ours), ("delta folder", folder_s), ("full copy over HTTP", copy_s)):
        say(f"{name}, {hosts} hosts, seconds", statistics.median(times))
    gain = statistics.median(folder_s) / statistics.median(ours)
    return [Target("faster than the delta folder", gain, RIVAL_LIMIT, at_most=False, unit="x")]
