"""Simulate hosts that join by blocks and trade them, and judge the result. `scripts/simulate/join` runs this.

The nodes run the daemon's `BlockTransfer` and `BlockTrade`. Applying steps and writing take no time.
"""

from __future__ import annotations

import argparse
import gc
import math
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from bitarray import bitarray
from measuring.targets import Target, close

from patchswarm.protocol.ids import digest
from patchswarm.protocol.swarm.block_trade import BlockTrade, Run
from patchswarm.protocol.swarm.effects import Effect, ServeBlock
from patchswarm.protocol.wire.layout import BLOCK_BYTES
from patchswarm.protocol.wire.manifest import Head
from patchswarm.protocol.wire.messages import BlockReject, Reason

from .node import BOASTING, SILENT, Node
from .places import GBIT, Host, Lie, Map, Patch, map_of_sites
from .release import STREAM
from .snapshot_joins import SnapshotWorld
from .trust import remembered_signatures
from .wire import Parcel
from .world import Options, World

_LOOK_S: Final = 0.1
"""The interval at which the daemon's copier looks for a run."""

_STEP_S: Final = 0.002
_WINDOW_BLOCKS: Final = 128


class Joiner(Node):
    """A node that serves the blocks of `manifest`. It has all if that is the world's source, and else copies them."""

    def __init__(self, world: BlockWorld, number: int, place: int, host: Host, manifest: bytes) -> None:
        self._world = world
        self.manifest = manifest
        self.have = bitarray(world.blocks)
        self.have.setall(manifest == world.source)
        self.sent_blocks = 0
        self.imported_blocks = 0
        self.wasted_blocks = 0
        self.began_s = math.inf
        self._trade: BlockTrade | None = None
        self._left: dict[Run, set[int]] = {}
        super().__init__(world, number, place, host, world.cluster.identity())

    def _record(self) -> bytes:
        self._serial += 1
        heads = () if self.number else (Head(STREAM, 1, 1, self.manifest),)
        return self.identity.record(self._serial, self.site, () if self.host.nat else (self.address,), heads)

    def begin(self) -> None:
        """Start the copy."""
        now_s, blocks = self.clock.now_s, self.swarm.blocks
        told = ~self.have if self.host.lie in BOASTING else self.have.copy()
        self.began_s = now_s
        trade = self._trade = blocks.begin_trade(STREAM, self.manifest, told, _WINDOW_BLOCKS, now_s)
        trade.want(~told, now_s)
        blocks.want(self.manifest, (), now_s, within_site=True, key=trade, trade=trade)
        self._look()

    def _look(self) -> None:
        if self.alive and self.tally.finished_s is None:
            self._go_on()
            self.clock.at(self.clock.now_s + _LOOK_S, self._look)

    def _go_on(self) -> None:
        """Do what the daemon's `BlockCopier` does."""
        trade, blocks, now_s, world = self._trade, self.swarm.blocks, self.clock.now_s, self._world
        assert trade is not None
        for run, left in list(self._left.items()):
            if left <= blocks.unobtainable(run):
                del self._left[run]
                blocks.unwant(run)
                trade.finished(run, sorted(left), now_s)
        is_near, can_import = self.host.site == world.source_site, bool(blocks.holders(world.source))
        while new := trade.next_run(now_s, is_near=is_near, can_import=can_import):
            self.clock.at(now_s + trade.settling_s(new), self._fetch, trade, new)
        blocks.request(now_s)
        self.carry_out()

    def _fetch(self, trade: BlockTrade, run: Run) -> None:
        if not self.alive:
            return
        if trade.settling_s(run):
            trade.confirm(run, self.clock.now_s)
        self._download(trade, run)

    def _download(self, trade: BlockTrade, run: Run) -> None:
        self._left[run] = set(run.blocks)
        manifest, partners = (run.source, trade) if run.source else (self._world.source, None)
        self.swarm.blocks.want(manifest, run.blocks, self.clock.now_s, within_site=run.is_near, key=run, trade=partners)
        self.carry_out()

    def _do(self, effect: Effect) -> None:
        if not isinstance(effect, ServeBlock):
            super()._do(effect)
        elif (wait_s := self._world.pause_s - self.clock.now_s % 1.0) > 1e-6:
            self.clock.at(self.clock.now_s + wait_s, self._do, effect)
        elif (wire := self.wires.get(effect.link)) is not None and self.host.lie not in SILENT:
            if effect.manifest == self.manifest and self.have[effect.block]:
                self.sent_blocks += 1
                intact = self.host.lie is not Lie.WRONG_BYTES
                wire.serve(self, Parcel(effect.request, b"", BLOCK_BYTES, intact, secure=False, is_block=True))
            else:
                self.swarm.blocks.served(effect.link)
                wire.send(self, [BlockReject(effect.request, Reason.MISSING)])

    def chunk_left(self, number: int, name: bytes) -> None:
        """Note that a chunk, or a block without a name, was handed to the kernel."""
        if name:
            super().chunk_left(number, name)
        else:
            self.swarm.blocks.served(number)

    def progressed(self, number: int, total_bytes: int) -> None:  # noqa: ARG002
        """Note that part of a block has come."""
        self.swarm.blocks.note_progress(number, self.clock.now_s)

    def chunk_came(self, number: int, parcel: Parcel) -> None:
        """Keep a block, and ask for more."""
        blocks, now_s = self.swarm.blocks, self.clock.now_s
        if not parcel.is_block:
            super().chunk_came(number, parcel)
            return
        if not self.alive or number not in self.wires:
            return
        self.imported_blocks += self.wires[number].far_end(self).node.host.site != self.host.site
        blocks.note_progress(number, now_s)
        key, asked = blocks.download_of(number, parcel.request), blocks.pending_block(number, parcel.request)
        blocks.arrived(number, parcel.request, now_s, good=parcel.intact)
        self.wasted_blocks += asked is None or self.have[asked[1]]
        if asked is not None and parcel.intact:
            self.have[asked[1]] = 1
            if isinstance(key, Run):
                self._left[key].discard(asked[1])
                if not self._left[key]:
                    self._go_on()
            if self.have.all() and self.tally.finished_s is None:
                self._go_on()
                self._world.finished(self)
        self.carry_out()


class BlockWorld(World):
    """A world of `Joiner`s. Hosts at `source_site` have the version `source`, which consists of `blocks` blocks."""

    blocks: int
    source: bytes
    source_site = 0
    pause_s = 0.0


class JoinWorld(BlockWorld):
    """Host 0 has the model. The others start within `spread_s`, and aim at `versions` different versions.

    No upload begins in the first `pause_s` of each second, as while the hosts work on steps.
    """

    def __init__(
        self, map_: Map, blocks: int, seed: int, *, versions: int = 1, spread_s: float = 0.0, pause_s: float = 0.0
    ) -> None:
        self.blocks, self.versions, self.source, self.pause_s = blocks, versions, digest(b"source"), pause_s
        self.joiners: list[Joiner] = []
        self._spread_s = spread_s
        step_s = _STEP_S if len(map_.hosts) > 2 else _STEP_S / 10  # with coarse steps, a lone flow would seem slow
        super().__init__(map_, Patch(blocks * BLOCK_BYTES, blocks), Options(seed, give_up_s=3600.0, step_s=step_s))

    def _add(self, place: int, host: Host) -> Node:
        number = len(self.nodes)
        node = Joiner(self, number, place, host, digest(b"%d" % (number % self.versions)) if number else self.source)
        self.nodes.append(node)
        self.by_address[node.address] = node
        if node.number:
            self.joiners.append(node)
            self._unfinished.update(() if host.lie else (node,))
        return node

    def run(self) -> None:
        """Warm up, and go on until every live honest host has the model."""
        for node in self.joiners:
            self.at(self.rng.random() * (self._spread_s + _LOOK_S), node.begin)
        with remembered_signatures():
            self.clock.run(self.options.give_up_s, self._unfinished)

    @property
    def longest_s(self) -> float:
        """The longest join of a live honest host."""
        honest = (node for node in self.joiners if node.alive and not node.host.lie)
        return max((node.tally.finished_s or math.inf) - node.began_s for node in honest)

    @property
    def uploaded(self) -> float:
        """The models that host 0 has uploaded."""
        assert isinstance(self.head, Joiner)
        return self.head.sent_blocks / self.blocks

    @property
    def wasted(self) -> int:
        """The blocks that joiners have received in vain."""
        return sum(node.wasted_blocks for node in self.joiners)

    @property
    def imported(self) -> float:
        """The most models that have entered one site."""
        sites = range(len(self.map.sites))
        return max(sum(n.imported_blocks for n in self.joiners if n.host.site == at) for at in sites) / self.blocks


@dataclass(frozen=True, slots=True)
class Case:
    """Hosts for each site, of which the first has the model, and how they differ from the default."""

    name: str
    hosts: tuple[int, ...]
    versions: int = 1
    spread: float = 0.0
    """The time within which they start, over that of one join."""
    preempted: float = 0.0
    """The share of them that fall silent during the join."""
    change: Callable[[int, Host], Host] = lambda _, host: host
    pause_s: float = 0.0
    is_snapshot: bool = False

    def world(self, blocks: int, seed: int, alone_s: float = 0.0) -> JoinWorld:
        """Run the case, on hosts with 10 Gbit/s at sites with 5 Gbit/s."""
        map_ = self._map(seed)
        with remembered_signatures():
            spread_s = self.spread * alone_s
            world = JoinWorld(map_, blocks, seed, versions=self.versions, spread_s=spread_s, pause_s=self.pause_s)
        self._run(world, alone_s)
        return world

    def snapshot_world(self, blocks: int, seed: int, alone_s: float = 0.0) -> SnapshotWorld:
        """Run the case with a snapshot's chunks in place of blocks, and one version."""
        self._run(world := SnapshotWorld(self._map(seed), blocks, seed), alone_s)
        return world

    def _map(self, seed: int) -> Map:
        map_ = map_of_sites(self.hosts, wan=5 * GBIT, access=10 * GBIT, seed=seed)
        return replace(map_, hosts=tuple(self.change(at, host) for at, host in enumerate(map_.hosts)))

    def _run(self, world: JoinWorld | SnapshotWorld, alone_s: float) -> None:
        for node in world.rng.sample(world.joiners, round(self.preempted * len(world.joiners))):
            world.at(world.rng.random() * alone_s, lambda node=node: world.kill(node, said=False))  # type: ignore[misc]
        world.run()

    def alone(self, blocks: int, seed: int) -> float:
        """Return the seconds that one host needs for the blocks, at the last site."""
        others = len(self.hosts) - 1
        return Case("", (1, *[0] * (others - 1), 1) if others else (2,)).world(blocks, seed).longest_s


def _slow_uplink(at: int, host: Host) -> Host:
    return replace(host, up=host.up / 50) if at == 3 else host


CASES: Final = (
    Case("8 hosts", (9,)),
    Case("50 hosts", (51,)),
    Case("200 hosts", (201,)),
    Case("50 hosts at 6 versions", (51,), versions=6, spread=0.8),
    Case("50 hosts, 10 preempted", (51,), preempted=0.2),
    Case("8 hosts, 1 slow uplink", (9,), change=_slow_uplink),
    Case("3 far sites of 8", (1, 8, 8, 8)),
    Case("4 sites of 8", (9, 8, 8, 8)),
    Case("2 far sites of 60", (1, 60, 60)),
    Case("12 from a snapshot", (13,), is_snapshot=True),
    Case("12 from a snapshot, 3 gone", (13,), preempted=0.25, is_snapshot=True),
)


def main(arguments: list[str]) -> int:
    """Run the cases, and return the exit code."""
    parser = argparse.ArgumentParser("scripts/simulate/join", description=__doc__)
    parser.add_argument("words", nargs="*", metavar="WORD", help="run only the cases whose names have a WORD in them")
    parser.add_argument("--gib", type=int, default=16, help="the model's size")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", type=Path, help="write the results to this file")
    asked = parser.parse_args(arguments)
    cases = [case for case in CASES if not asked.words or any(word in case.name for word in asked.words)]
    if not cases or asked.gib < 1:
        parser.error(f"choose at least 1 GiB, and from these cases: {'; '.join(case.name for case in CASES)}")
    blocks, targets = (asked.gib << 30) // BLOCK_BYTES, list[Target]()
    print(f"{'':26} {'one host':>9} {'last host':>9} {'ratio':>6} {'uploaded':>9} {'into a site':>12}")
    for case in cases:
        alone_s = case.alone(blocks, asked.seed)
        world = (case.snapshot_world if case.is_snapshot else case.world)(blocks, asked.seed, alone_s)
        ratio, imported = world.longest_s / alone_s, world.imported if isinstance(world, JoinWorld) else 0.0
        print(
            f"{case.name:26} {alone_s:8.1f}s {world.longest_s:8.1f}s {ratio:6.2f} {world.uploaded:9.2f} "
            f"{imported:12.2f}",
            flush=True,
        )
        targets += [Target(f"{case.name}: time over one host's", ratio, 2.0)]
        targets += [Target(f"{case.name}: models uploaded", world.uploaded, 1.5)]
    return close({"gib": asked.gib, "seed": asked.seed}, targets, asked.json)


if __name__ == "__main__":
    gc.disable()
    sys.exit(main(sys.argv[1:]))
