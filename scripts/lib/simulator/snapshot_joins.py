"""Simulate hosts that join from a snapshot's chunks, and a step for the hosts that serve meanwhile.

Uploads to joiners do not yield to the step here, as they do in the daemon.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

from patchswarm.protocol.scheduler.relay_assignment import assign_relays, newcomers
from patchswarm.protocol.swarm.effects import Serve
from patchswarm.protocol.wire.layout import BLOCK_BYTES
from patchswarm.protocol.wire.manifest import Head, RosterSite

from .node import Node
from .places import Host, Map, Patch, chunk_count
from .release import STREAM, Release
from .trust import remembered_signatures
from .world import Options, World

_STEP_S: Final = 0.002


class _Serving(Node):
    """A host that has the snapshot's version from the start."""

    sent_bytes = 0

    def _serve(self, effect: Serve) -> None:
        self.sent_bytes += self.world.sizes[effect.name]
        super()._serve(effect)

    def _record(self) -> bytes:
        self._serial += 1
        snapshot = self.world.releases[0]
        head = Head(STREAM, 1, snapshot.version, snapshot.target)
        return self.identity.record(self._serial, self.site, (self.address,), (head,))

    def start(self) -> None:
        """Come up with that version."""
        super().start()
        held = frozenset({self.world.releases[0].target})
        self.swarm.downloader.hold(STREAM, held, metadata_first=False, now_s=self.clock.now_s)
        self.carry_out()


class SnapshotWorld(World):
    """Host 0 has a snapshot of `chunks` chunks without a chunk assignment, and publishes a step `after_s` later.

    The hosts at the places `serving` need only the step.
    """

    def __init__(
        self,
        map_: Map,
        chunks: int,
        seed: int,
        *,
        serving: Collection[int] = (),
        step_bytes: int = 1 << 16,
        after_s: float = 0.0,
    ) -> None:
        self._serving = serving
        self.joiners: list[Node] = []
        snapshot = Patch(chunks * BLOCK_BYTES * 19 // 20, chunks, chunks * BLOCK_BYTES, math.inf, full=True)
        step = Patch(step_bytes, chunk_count(step_bytes, map_), snapshot.model_size)
        options = Options(seed, step_s=_STEP_S, versions=2, every_s=after_s, later=step)
        with remembered_signatures():
            super().__init__(map_, snapshot, options)

    def _add(self, place: int, host: Host) -> Node:
        is_joiner = place > 0 and place not in self._serving
        node = (Node if is_joiner else _Serving)(self, len(self.nodes), place, host, self.cluster.identity())
        self.nodes.append(node)
        self.by_address[node.address] = node
        if is_joiner:
            self.joiners.append(node)
        if place in self._serving if self._serving else is_joiner:
            self._unfinished.add(node)
        return node

    def _roster(self, release: Release) -> tuple[RosterSite, ...]:
        if release is self.releases[0]:
            return ()
        nodes, head = self.head.swarm.presence.assignable(STREAM), self.head.id
        return assign_relays(nodes, head, release.patch.size // (32 << 10), newcomers(nodes, STREAM, head))

    def run(self) -> None:
        """Go on until the serving hosts have the step or, if there are none, the live joiners."""
        with remembered_signatures():
            super().run()

    @property
    def longest_s(self) -> float:
        """The time from the step's publish until the last of those hosts has it."""
        awaited = [node for node in self.nodes if node.place in self._serving] or self.joiners
        last_s = max(node.tally.finished_s or math.inf for node in awaited if node.alive)
        return last_s - self.options.warm_up_s - self.options.every_s

    @property
    def uploaded(self) -> float:
        """The snapshots that host 0 has uploaded."""
        assert isinstance(self.head, _Serving)
        return self.head.sent_bytes / self.size
