"""Run the job with patchswarm: a head from `init`, and `serve --join` with the real plugin on each host."""

from __future__ import annotations

import socket
import statistics
import subprocess
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

from local_fleet import LocalFleet, Node
from local_fleet.polling import until
from local_fleet.served_host import Served
from wanlab.lab import Lab, running
from wanlab.plan import HEAD
from wanlab.swarm import PORT

from patchswarm import Publisher

from .job import COLUMNS, Job, Reading, Result, Weights, fast_links, measure

STREAM: Final = "policy"
_WAIT_S: Final = 3600.0


def run(job: Job, root: Path) -> Result:
    """Publish all steps, of which one host misses the last, and then add the joiners."""
    with running(job.network()) as lab, ExitStack() as stack:
        fleet = _Fleet(stack, lab, root, Weights(job.size_bytes))
        with fast_links(lab):
            fleet.publish()
            fleet.join(job.hosts)
        fleet.step(job.hosts)  # each engine's first update includes the delta check
        steps = [fleet.step(job.hosts) for _ in range(job.steps - job.missed - 1)]
        with _cut_off(lab, job.absent):
            for _ in range(job.missed):
                fleet.step(job.hosts[:-1])
            if fleet.serves(job.absent):
                raise SystemExit(f"error: {job.absent} was cut off, but has not missed the steps")
        catch_up = measure(lab, partial(fleet.wait, [job.absent]))
        join = measure(lab, partial(fleet.join, [host.name for host in job.joiners]))
    return Result(steps, round(statistics.median(fleet.patch_bytes)), catch_up, join)


@contextmanager
def _cut_off(lab: Lab, name: str) -> Iterator[None]:
    """Silently drop all packets from and to one machine. Its own rules change last, so the outage ends at once."""

    def everywhere(rules: str) -> None:
        for machine in sorted(lab.hosts.values(), key=lambda each: each.name == name):
            subprocess.run([*machine.enter, "nft", "-f", "-"], input=rules, text=True, check=True)

    drops = "".join(f"iifname != lo ip {end} {lab.hosts[name].address} drop;" for end in ("saddr", "daddr"))
    everywhere(f"table ip outage {{ chain arrivals {{ type filter hook input priority 0; {drops} }}; }}")
    yield
    everywhere("delete table ip outage")


class _Fleet:
    """The head, its trainer and the hosts. Closing `stack` ends them."""

    def __init__(self, stack: ExitStack, lab: Lab, root: Path, weights: Weights) -> None:
        self._stack, self._lab, self._root, self._weights = stack, lab, root, weights
        head = stack.enter_context(LocalFleet(root)).enrol(self._node(HEAD))
        head.start()
        self._token = head.invite("--uses", str(len(lab.hosts)))
        (base := root / "base").mkdir()
        (base / "config.json").write_text("{}")
        self._publisher = Publisher(STREAM, client=head.client, side_files=base)
        self._tensors = {f"w{number:02}": row.view(-1, COLUMNS) for number, row in enumerate(weights.served)}
        self._threads = stack.enter_context(ThreadPoolExecutor(len(lab.hosts)))
        self._hosts: dict[str, Served] = {}
        self._version = 0
        self.patch_bytes: list[int] = []

    def publish(self) -> None:
        """Publish the weights as they are."""
        self._version = self._publisher.publish(self._tensors)
        assert self._publisher.last is not None
        self.patch_bytes.append(self._publisher.last.patch_bytes)

    def step(self, names: Sequence[str]) -> Reading:
        """Change the weights, and measure from there until these hosts answer with them."""

        def spread() -> None:
            self.publish()
            self.wait(names)

        return measure(self._lab, spread, self._weights.step)

    def join(self, names: Sequence[str]) -> None:
        """Start `serve` on machines that have nothing, and wait until they answer."""
        for name in names:
            node, new_socket = self._node(name), partial(self._lab.hosts[name].call, socket.socket)
            options = "--join", self._token, "--site", node.site, "--listen", node.address
            self._hosts[name] = Served(node, STREAM, *options, new_socket=new_socket)
            self._stack.callback(self._hosts[name].stop)
        self.wait(names)

    def wait(self, names: Sequence[str]) -> None:
        """Wait until these hosts answer with the latest version, and compare their weights with the trainer's."""

        def digest(name: str) -> str:
            return until(lambda: self._hosts[name].ask(self._version), f"{name} serves the latest version", _WAIT_S)[1]

        self._weights.check(names, list(self._threads.map(digest, names)))

    def serves(self, name: str) -> bool:
        """Return whether a host answers with the latest version now."""
        return self._hosts[name].ask(self._version, wait_s=0) is not None

    def _node(self, name: str) -> Node:
        machine = self._lab.hosts[name]
        return Node(self._root, name, self._lab.plan.host(name).site, f"{machine.address}:{PORT}", machine.enter)
