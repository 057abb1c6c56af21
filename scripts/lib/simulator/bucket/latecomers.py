"""Simulate a site after many steps: one host returns from an outage, and then new hosts join.

Gossip, dialing, the choice of peers and the trade of blocks are the protocol's code. The daemon's part is modeled on
daemon/node/replica. The hosts rebuild their files when the daemon's policy says so. A joiner downloads the steps after
the site's newest files, then takes their blocks, and applies the steps to them. The blocks are not compressed, because
the daemon does that only on far slower links than those of the large fleets.
"""

from __future__ import annotations

import math
from dataclasses import replace
from itertools import dropwhile, islice
from types import SimpleNamespace
from typing import Any, Final

from patchswarm.daemon.node.replica import policy
from patchswarm.daemon.node.replica.bootstrap import LOOK_S
from patchswarm.protocol.ids import MAX_CHUNK_BYTES
from patchswarm.protocol.swarm.block_trade import BlockTrade, Run
from patchswarm.protocol.wire.layout import BLOCK_BYTES
from patchswarm.protocol.wire.manifest import Head, Transition

from ..joins import BlockWorld, Joiner
from ..node import Node
from ..places import Host, Patch, chunk_count
from ..release import STREAM, Release
from ..wire import Endpoint
from ..world import Options
from .job import JOINERS, PATCH_SHARE, Job

OUTAGE_S: Final = 60.0
"""Long enough for the delay between dials to reach its limit."""

GIVE_UP_S: Final = 3600.0

_AHEAD: Final = 8
_POLL_S: Final = 0.05
"""As in daemon/node/replica/patch_supply.py: the patches that are downloaded at a time, and how often it checks."""

_FEW_CHUNKS: Final = 24
"""A past step has only this many chunks if they can hold it, because each host keeps a table of them all."""

_NETWORK_STEP_S: Final = 0.005


def _head_of(release: Release) -> tuple[Head, ...]:
    return (Head(STREAM, 1, release.version, release.target),)


class _Member(Joiner):
    """A node that moves both chunks and blocks."""

    def progressed(self, number: int, total_bytes: int) -> None:
        """Note that part of a chunk or of a block has come."""
        Node.progressed(self, number, total_bytes)
        super().progressed(number, total_bytes)


class _Running(_Member):
    """A node that stores the patches `steps`, and whose files are at first at the version before them."""

    files = 1

    def __init__(self, world: LateWorld, number: int, place: int, host: Host, steps: list[Release]) -> None:
        self._steps = steps
        super().__init__(world, number, place, host, world.source)
        self.version = steps[-1].version

    def _record(self) -> bytes:
        self._serial += 1
        slot = (Head(STREAM, 1, self.files, self.manifest),) if self.number else ()
        return self.identity.record(self._serial, self.site, (self.address,), _head_of(self._steps[-1]), slot)

    def start(self) -> None:
        """Come up with those patches and their records."""
        super().start()
        for step in self._steps:
            self.store.update(name for name, _ in (*step.chunks, *step.list_chunks))
            for kind, data in step.closing(self._world.head.id):
                self.learn(kind, data)
        held = frozenset({self._steps[-1].target})
        self.swarm.downloader.hold(STREAM, held, metadata_first=False, now_s=self.clock.now_s)
        self.carry_out()

    def rebuild(self, release: Release) -> None:
        """Bring the files to a version, and say so."""
        self.files, self.manifest = release.version, release.target
        self.said = self._record()
        self.swarm.announce(self.said, self.clock.now_s)
        self.carry_out()


class _New(_Member):
    """A host that has nothing, and makes the latest version."""

    _is_copying = False
    _has_steps = False

    def _record(self) -> bytes:
        self._serial += 1
        partial = _head_of(self.world.releases[-1]) if self._is_copying else ()
        return self.identity.record(self._serial, self.site, (self.address,), (), partial)

    def start(self) -> None:
        """Come up, and hold back the snapshot, as `Bootstrap` does if the site has a copy."""
        super().start()
        self.have.setall(0)  # even if a neighbor's files are at the latest version
        self.swarm.downloader.planner.prefers_copy[STREAM] = lambda _: True
        self.swarm.downloader.hold(STREAM, frozenset(), metadata_first=False, now_s=self.clock.now_s)
        self._await_neighbor()

    def _commit(self, route: tuple[Transition, ...]) -> None:
        """Do nothing, because only the copy gives this host a version."""

    def _await_neighbor(self) -> None:
        swarm = self.swarm
        knows_steps = all(step.attempt in swarm.downloader.inventory.patches for step in self.world.releases)
        has_neighbor = swarm.blocks.holders(self._world.source, within_site=True)
        if not (knows_steps and has_neighbor) or swarm.is_receiving_history(STREAM):
            self.clock.at(self.clock.now_s + LOOK_S, self._await_neighbor)
            return
        self._is_copying = True
        self.said = self._record()
        swarm.announce(self.said, self.clock.now_s)
        swarm.downloader.planner.follow_partial(STREAM, self.manifest)
        self._fetch_steps()
        self.begin()

    def _fetch_steps(self) -> None:
        """Do what the daemon's `PatchSupply` does."""
        downloader, source = self.swarm.downloader, self._world.source
        attempts = (step.attempt for step in dropwhile(lambda each: each.source != source, self.world.releases))
        ahead = set(islice((each for each in attempts if not downloader.inventory.patches[each].complete()), _AHEAD))
        if not ahead:
            self._has_steps = True
            return
        if new := ahead - downloader.planner.following[STREAM].restore:
            downloader.planner.restore(STREAM, sorted(new))
            downloader.request(self.clock.now_s)
            self.carry_out()
        self.clock.at(self.clock.now_s + _POLL_S, self._fetch_steps)

    def _download(self, trade: BlockTrade, run: Run) -> None:
        if self._has_steps:
            super()._download(trade, run)
        else:
            self.clock.at(self.clock.now_s + _POLL_S, self._download, trade, run)


class LateWorld(BlockWorld):
    """The head and the hosts of a job's far site, after its last step. The other hosts are left out."""

    def __init__(self, job: Job, seed: int) -> None:
        running = (job.map.hosts[0], *(host for host in job.map.hosts if host.site == job.far_site))
        self.blocks, self.source_site = math.ceil(job.model_bytes / BLOCK_BYTES), job.far_site
        self.joiners: list[Joiner] = []
        self._missed, self._absent_place = job.missed, len(running) - 1
        self._job, size = job, round(PATCH_SHARE * job.model_bytes)
        chunks = max(min(chunk_count(size, job.map), _FEW_CHUNKS), math.ceil(size / MAX_CHUNK_BYTES))
        new = frozenset(range(len(running), len(running) + JOINERS))
        super().__init__(
            replace(job.map, hosts=(*running, *[running[-1]] * JOINERS)),
            Patch(size, chunks, job.model_bytes),
            Options(seed, give_up_s=GIVE_UP_S, step_s=_NETWORK_STEP_S, versions=job.steps, absent=new),
        )

    def _add(self, place: int, host: Host) -> Node:
        if not (number := len(self.nodes)):
            self.source = self.releases[0].source
        node: Joiner
        if place in self.options.absent:
            self.joiners.append(node := _New(self, number, place, host, self.releases[-1].target))
        else:
            steps = self.releases[: -self._missed] if place == self._absent_place else self.releases
            node = _Running(self, number, place, host, steps)
        self.nodes.append(node)
        self.by_address[node.address] = node
        return node

    def seeds(self, place: int) -> tuple[str, ...]:
        """Return the head's address, which an invitation holds."""
        return (self.head.address,) if place else ()

    def is_cut(self, a: Endpoint, b: Endpoint) -> bool:
        """Return whether nothing gets from `a` to `b`. One host is cut off from the start."""
        return (self.clock.now_s < OUTAGE_S and self._absent_place in (a.place, b.place)) or super().is_cut(a, b)

    def catch_up_s(self) -> float:
        """Run until the host that was cut off has the latest version. Return the time since its outage ended."""
        self.clock.run(OUTAGE_S)
        return self._run_until_done([self.nodes[self._absent_place]])

    def join_s(self) -> float:
        """Start the new hosts, and return the time until all have the latest version."""
        self._take_turns()
        return self._run_until_done([self.join(place) for place in sorted(self.options.absent)])

    def _take_turns(self) -> None:
        """Give the hosts the files that they would have after the steps. The newest become the joiners' source."""
        takers = policy.turn_takers(self.head.swarm.gossip.running(), self.nodes[-1].site)
        hosts = [node for node in self.nodes if isinstance(node, _Running) and node.id in takers]
        layout, part = (SimpleNamespace(size=share * self._job.model_bytes) for share in (1, PATCH_SHARE))
        steps: Any = tuple(SimpleNamespace(order=(1, each.version), parts=[part]) for each in self.releases)
        for count, release in enumerate(self.releases, 1):
            files = [((1, node.files), node.id) for node in hosts]
            for node in hosts:
                base: Any = SimpleNamespace(order=(1, node.files), manifest=node.manifest, layout=layout)
                others = [each for each in files if each[1] != node.id]
                if policy.why_long(policy.State(node.id, base, steps[node.files - 1 : count], neighbors=others)):
                    node.rebuild(release)
                    self.source = release.target

    def _run_until_done(self, nodes: list[Node]) -> float:
        began_s = self.clock.now_s
        self._unfinished.update(nodes)
        self.clock.run(began_s + self.options.give_up_s, self._unfinished)
        return max(node.tally.finished_s or math.inf for node in nodes) - began_s
