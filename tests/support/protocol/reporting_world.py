"""Simulate hosts that report their versions, and a barrier on the head node."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

from msgspec.structs import replace
from simulator.node import Node
from simulator.places import Host, Map, Patch
from simulator.release import STREAM
from simulator.wire import OVERHEAD_BYTES
from simulator.world import Options, World

from patchswarm.protocol.gossip.barrier import Quorum, Tally, Until, tally
from patchswarm.protocol.gossip.fleet_table import HostState
from patchswarm.protocol.gossip.report_tree import LocalHost
from patchswarm.protocol.wire.manifest import REVISION, NodeRecord
from patchswarm.protocol.wire.messages import Message, Report, Subscribe
from patchswarm.protocol.wire.reports import GatewayReport, Role, StreamReport
from patchswarm.protocol.wire.signatures import peek, sign


class ReportingWorld(World):
    """A world with an engine on each rollout host. The hosts at the places in `released` run protocol revision 0."""

    def __init__(self, map_: Map, patch: Patch, options: Options, released: Collection[int] = ()) -> None:
        self.report_bytes = 0
        """Subscriptions and reports, summed over every hop, with frame, TLS and TCP overhead."""
        self._serving: dict[Node, int] = {}
        self._released = released
        super().__init__(map_, patch, options)

    def hosts(self, stream: str = STREAM, observer: Node | None = None) -> list[HostState]:
        """Query a stream's hosts as the daemon does, by default on the head node."""
        node = observer or self.head
        node.swarm.reports.observe(stream, self.clock.now_s)
        node.carry_out()
        return node.swarm.reports.hosts(stream, node.swarm.presence.online(), self.clock.now_s)

    def tally(self, version: int, hosts: str = "all", until: Until = "serving") -> Tally:
        """Check a barrier on the head node."""
        return tally(self.hosts(), (1, version), Quorum.parse(hosts), until)

    def advance(self, seconds: float) -> None:
        """Run the simulation for a while."""
        self.clock.run(self.clock.now_s + seconds)

    def serve(self, node: Node, version: int) -> None:
        """Let a host's engine confirm a version."""
        self._serving[node] = version
        if node.alive:
            node.swarm.reports.changed(STREAM, self.clock.now_s)
            node.carry_out()

    def _add(self, place: int, host: Host) -> Node:
        node = super()._add(place, host)
        key, size_of = node.identity.key, node.size_of
        node.said = sign(replace(peek(node.said, NodeRecord), revision=0 if place in self._released else REVISION), key)
        node.swarm.reports.local = LocalHost(key, f"host-{node.number}", partial(self._describe, node), lambda: None)

        def counted(message: Message) -> int:
            size = size_of(message)
            if isinstance(message, Subscribe | Report):
                self.report_bytes += size + OVERHEAD_BYTES
            return size

        node.size_of = counted
        return node

    def _describe(self, node: Node, stream: str) -> StreamReport:
        if node is self.head:
            return StreamReport(stream, Role.PUBLISHER, (1, node.version))
        gateway = GatewayReport(f"http://host-{node.number}:8000", (1, self._serving.get(node, 1)), "", "delta", 900)
        return StreamReport(stream, Role.ROLLOUT, (1, node.version), (gateway,), "", None, 900, 900)
