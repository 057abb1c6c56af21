"""Simulate a star on the swarm's network: the head sends everything to every host, as a bucket at its site would.

This baseline is idealized: it has no handshakes and loses no messages.
"""

from __future__ import annotations

from functools import partial

from .clock import Clock
from .ground import Ground, step_of
from .network import Lane
from .places import Host, Map, Patch
from .report import Tally
from .world import Options


class Peer:
    """One host."""

    def __init__(self, place: int, host: Host) -> None:
        self.place = place
        self.host = host
        self.alive = True
        self.joined_s = 0.0
        self.tally = Tally()


class Star:
    """A run of the baseline. Host 0 has everything at the start."""

    def __init__(self, map_: Map, patch: Patch, options: Options) -> None:
        self.policy = "star"
        self.map = map_
        self.patch = patch
        self.options = options
        self.clock = Clock()
        self.ground = Ground(map_, self.clock, options.tcp, options.step_s or step_of(map_, patch))
        self.nodes = [Peer(place, host) for place, host in enumerate(map_.hosts)]
        self.size = round(patch.size / patch.chunks) * patch.chunks
        self.published_s: float | None = 0.0
        self.closed_s: float | None = 0.0
        self.violations: list[str] = []
        self.complaints: list[str] = []
        self._chunk = round(patch.size / patch.chunks)
        self._waiting = set(range(1, len(self.nodes)))

    def run(self) -> None:
        """From the publish until everyone has everything, or `give_up_s`."""
        ground = self.ground
        lanes = [
            Lane(ground.network, ground.path(0, peer.place), partial(self._arrived, peer), lambda _: None)
            for peer in self.nodes[1:]
        ]
        for chunk in range(self.patch.chunks):
            for lane in lanes:
                lane.send(chunk, self._chunk)
        self.clock.run(self.options.give_up_s, self._waiting)

    def _arrived(self, peer: Peer, _: int) -> None:
        peer.tally.chunk_bytes += self._chunk
        if peer.tally.chunk_bytes == self.size:
            peer.tally.finished_s = self.clock.now_s
            self._waiting.discard(peer.place)
