"""The machines of the week, and what they have received, written and loaded."""

from __future__ import annotations

import contextlib
import re
import shutil
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from local_fleet import Node
from local_fleet.served_host import Served
from measuring.processes import proc_bytes
from workloads.sharded_trainer import ShardedTrainer

from patchswarm.daemon.ipc.errors import LocalError

from .network import Hub, Machine

STREAM: Final = "week"
SITES = TRAINING, PAIR, ALONE = "us-east/a", "eu-west/b", "ap-south/c"
"""The head and the trainer nodes are at the first site, two hosts at the second and one at the third."""
DELTA_SHARE: Final = 0.02
"""The default of `storage.max_delta_bytes`, for a model of 25 MiB or more."""
_DUE: Final = re.compile("pending patches exceeded|steps were pending|versions behind")
"""The reasons of a rewrite that would have come without any event."""


class Member(Node):
    """A node on a machine of its own. A rollout host has `engines`, of which the first runs the daemon."""

    def __init__(self, root: Path, name: str, site: str, machine: Machine) -> None:
        super().__init__(root, name, site, f"{machine.address}:7340", machine.enter)
        self.machine = machine
        self.engines: list[Served] = []
        self.rewrites: list[int] = []
        """The versions at which the files were rewritten because that was due."""
        self._forced_rewrites = 0
        self._files: int | None = None
        self._written: dict[int, int] = {}

    def serve(self, *options: str) -> Served:
        """Start a `serve`."""
        self.engines.append(Served(self, STREAM, *options, new_socket=self.machine.new_socket))
        return self.engines[-1]

    def watch_files(self) -> None:
        """Note whether the files have been rewritten since the last call."""
        with contextlib.suppress(LocalError):  # the daemon is starting
            if (files := self.client.status(STREAM).files) and files.version not in (None, self._files):
                if _DUE.search(files.rebuild_reason):
                    self.rewrites.append(files.version or 0)
                elif self._files is not None:
                    self._forced_rewrites += 1
                self._files = files.version

    def costs(self) -> Counter[str]:
        """Return the totals of its whole life."""
        with contextlib.suppress(OSError, ValueError):  # no daemon runs
            self._written[self.pid] = proc_bytes(self.pid, "io", "write_bytes")
        return Counter(
            {
                "across": self.machine.received_bytes("wan"),
                "within": self.machine.received_bytes("lan"),
                "written": sum(self._written.values()),
                "forced rewrites": self._forced_rewrites,
                "reloads": sum(len(each.noted("reload")) for each in self.engines),
                "starts": sum(len(each.noted("start")) for each in self.engines),
                "absolute deltas": sum(len(each.noted("absolute")) for each in self.engines),
            }
        )

    def vanish(self) -> None:
        """End its programs and delete its home. The cluster is not told."""
        self.costs()
        for each in reversed(self.engines):
            each.stop()
        self.kill()
        shutil.rmtree(self.home, ignore_errors=True)


class Fleet:
    """Starts all machines and brings them to version 3. Closing `stack` ends them."""

    def __init__(self, stack: contextlib.ExitStack, root: Path, mib: int, seed: int) -> None:
        self.root, self._stack, self._hub = root, stack, Hub(stack)
        self.members: list[Member] = []
        """All that there have ever been."""
        self.hosts: list[Member] = []
        self.absent: set[Member] = set()
        """The hosts that the trainer does not wait for."""
        self.needed: Counter[str] = Counter()
        """The least that the schedule has needed so far, by the names of `Member.costs`."""
        self.checked = self.wrong = 0
        self._counted_bytes = 0.0
        self._threads = stack.enter_context(ThreadPoolExecutor(4))
        self._memory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="ps-", dir="/dev/shm")))
        self.trainer = stack.enter_context(ShardedTrainer(self._memory / "trainer", STREAM, mib, seed))
        self.head = self._add("head", TRAINING)
        self.head.init()
        self.head.start()
        self._trainer_token = self.head.invite("--publish", STREAM)
        self._host_token = self.head.invite("--uses", "250")
        self.head.command("vouch", "grant", self._host_token)
        for site in (PAIR, PAIR, ALONE):
            self.add_host(site)
        self.trainer.start(self.add_trainer_nodes(3))
        for _ in range(3):
            self.trainer.step()
            self.follow()

    def add_trainer_nodes(self, count: int) -> list[Member]:
        """Start new trainer nodes."""

        def start(node: Member) -> Member:
            node.join(self._trainer_token)
            node.start()
            return node

        return list(self._threads.map(start, [self._add("trainer", TRAINING) for _ in range(count)]))

    def add_host(self, site: str) -> Member:
        """Begin to start a new rollout host."""
        self.hosts.append(host := self._add("host", site))
        self.serve(host, "--join", self._host_token, "--site", site)
        self.needed["written"] += self.trainer.size_bytes
        return host

    def serve(self, host: Member, *options: str) -> Served:
        """Begin to start an engine."""
        self.needed["starts"] += 1
        return host.serve(*options)

    def follow(self) -> None:
        """Wait until the hosts that are not absent serve the newest version, and check their weights."""
        new_bytes, self._counted_bytes = self.trainer.least_bytes - self._counted_bytes, self.trainer.least_bytes
        self.needed.update(across=round(new_bytes) * (len(SITES) - 1), written=round(new_bytes) * len(self.hosts))
        self.check(*(host.engines[0] for host in self.hosts if host not in self.absent))
        for host in self.hosts:
            host.watch_files()

    def check(self, *engines: Served) -> None:
        """Wait until engines serve the newest version, and compare all their weights with the trainer's."""
        for label, token in self._threads.map(lambda each: each.answer(self.trainer.version), engines):
            self.checked += 1
            self.wrong += not self.trainer.made(label, token)

    def check_files(self) -> None:
        """Compare every host's files with the trainer's weights. This makes the hosts rewrite them."""
        self.checked += len(self.hosts)
        self.wrong += sum(not self.trainer.is_on(host) for host in self.hosts)

    def costs(self) -> Counter[str]:
        """Return the totals of all members, the number of "steps", and the "least" of each figure that has one."""
        total = sum((each.costs() for each in self.members), Counter(steps=self.trainer.version))
        return total + Counter({f"least {name}": value for name, value in self.needed.items()})

    def _add(self, role: str, site: str) -> Member:
        number = len(self.members) + 1
        member = Member(self.root, f"{role}{number}", site, Machine(self._stack, self._hub, SITES.index(site), number))
        if site == TRAINING:
            member.home = self._memory / member.name
        self._stack.callback(member.vanish)
        self.members.append(member)
        return member
