"""Model the rate, delay, loss and partitions of the lab's links.

No clock and no sockets here: `enter` and `due` are told the time, in seconds of any monotonic clock.
"""

from __future__ import annotations

import math
from typing import Final

import numpy as np

from .forwarding import (
    CARRIED,
    CUT_OFF,
    DROPPED,
    FREE_AT,
    IS_CUT,
    LOSS,
    LOST,
    MOST_BYTES,
    MOST_PACKETS,
    PACKETS,
    QUEUE,
    RATE,
    VNET_BYTES,
    Net,
    enter,
    next_arrived,
    next_s,
    release,
    size_and_target,
    take_row,
)
from .plan import Plan

_WAYS: Final = ("up", "down")
_MOST_HOPS: Final = 4
_LEAST_QUEUED: Final = 4.0
"""Packets of full size that every queue holds."""


class Link:
    """One direction of one link, with its counters."""

    __slots__ = ("_net", "_number")

    def __init__(self, net: Net, number: int) -> None:
        self._net = net
        self._number = number

    @property
    def free_at_s(self) -> float:
        """When all that it has taken will have left."""
        return float(self._net.links[self._number, FREE_AT])

    @property
    def bytes(self) -> int:
        """That it carried."""
        return int(self._net.link_counts[self._number, CARRIED])

    def counters(self) -> dict[str, int]:
        """Bytes and packets that it carried, and packets that found its queue full."""
        counts = self._net.link_counts[self._number]
        return {"bytes": int(counts[CARRIED]), "packets": int(counts[PACKETS]), "dropped": int(counts[DROPPED])}

    def set_rate(self, rate: float) -> None:
        """Change the rate, bytes per second. What is queued already leaves at the old one."""
        link = self._net.links[self._number]
        link[QUEUE] *= rate / link[RATE]
        link[RATE] = rate


class Network:
    """All links of a plan. Hosts are numbered as in `plan.hosts`.

    `net` and `random` are what `forwarding` works with.
    """

    def __init__(self, plan: Plan) -> None:
        sites = [site.name for site in plan.sites]
        speeds = [
            (f"{host.name} {way}", getattr(host, way), plan.access_queue_s) for host in plan.hosts for way in _WAYS
        ]
        speeds += [
            (f"{site.name} wan {way}", getattr(site, way), plan.wan_queue_s) for site in plan.sites for way in _WAYS
        ]
        numbers = {name: number for number, (name, _, _) in enumerate(speeds)}
        self._ways = {pair: number for number, pair in enumerate((one, other) for one in sites for other in sites)}
        hosts = np.full((256, 256), -1, np.int16)
        hops = np.full((len(plan.hosts), len(plan.hosts), _MOST_HOPS + 1, 2), -1, np.int16)
        for target, host in enumerate(plan.hosts):
            hosts[tuple(int(part) for part in plan.address(host.name).split(".")[2:])] = target
            for source, sender in enumerate(plan.hosts):
                way = self._ways[sender.site, host.site]
                path = [(numbers[f"{sender.name} up"], way), (numbers[f"{host.name} down"], -1)]
                if sender.site != host.site:
                    wan = (numbers[f"{sender.site} wan up"], way), (numbers[f"{host.site} wan down"], -1)
                    path[:1] = [(path[0][0], -1), *wan]
                hops[source, target, : len(path)] = path
        self.net = Net(
            links=np.array([(rate, max(rate * queue_s, _LEAST_QUEUED * plan.mtu), 0.0) for _, rate, queue_s in speeds]),
            link_counts=np.zeros((len(speeds), 3), np.int64),
            ways=np.array([(plan.delay_s(*pair), 0.0, 0.0) for pair in self._ways]),
            way_counts=np.zeros((len(self._ways), 2), np.int64),
            hosts=hosts,
            hops=hops,
            bodies=np.empty((MOST_PACKETS, MOST_BYTES), np.uint8),
            packets=np.zeros((MOST_PACKETS, 6), np.int64),
            free=np.arange(MOST_PACKETS)[::-1].copy(),
            due_s=np.zeros(MOST_PACKETS),
            due=np.zeros(MOST_PACKETS, np.int64),
            totals=np.array((MOST_PACKETS, 0, 0)),
        )
        self.random = np.random.default_rng(plan.seed)
        self.links = {name: Link(self.net, number) for name, number in numbers.items()}
        self.set_loss(plan.loss)

    def enter(self, source: int, packet: bytes, now_s: float, vnet: bytes = bytes(VNET_BYTES)) -> None:
        """Take a packet, and the virtio_net_hdr before it, from host number `source`. One to nobody is dropped."""
        row = take_row(self.net)
        self.net.bodies[row, : VNET_BYTES + len(packet)] = np.frombuffer(vnet + packet, np.uint8)
        enter(self.net, self.random, source, row, len(packet), now_s)

    def due(self, now_s: float) -> list[tuple[int, bytes]]:
        """Packets that have arrived by now, each with the number of its host, in order."""
        arrived: list[tuple[int, bytes]] = []
        while (row := next_arrived(self.net, self.random, now_s)) >= 0:
            size, target = size_and_target(self.net, row)
            arrived.append((target, self.net.bodies[row, VNET_BYTES : VNET_BYTES + size].tobytes()))
            release(self.net, row)
        return arrived

    def next_s(self) -> float | None:
        """When `due` has something to do, None when nothing is under way."""
        at_s = next_s(self.net)
        return None if math.isinf(at_s) else at_s

    # -- control --------------------------------------------------------------------------------------------

    def cut(self, site: str) -> None:
        """Part a site from all others. What is under way between them still arrives."""
        for pair, way in self._ways.items():
            if pair[0] != pair[1] and site in pair:
                self.net.ways[way, IS_CUT] = 1.0

    def heal(self) -> None:
        """Join all sites again."""
        self.net.ways[:, IS_CUT] = 0.0

    def set_loss(self, loss: float) -> None:
        """Lose this share of the packets between sites from now on."""
        for (one, other), way in self._ways.items():
            self.net.ways[way, LOSS] = loss if one != other else 0.0

    def set_rate(self, name: str, rate: float) -> None:
        """Change the rate of one link, bytes per second."""
        self.links[name].set_rate(rate)

    def bytes(self) -> dict[str, int]:
        """Bytes that each link has carried."""
        return {name: link.bytes for name, link in self.links.items()}

    def counters(self) -> dict[str, dict[str, int]]:
        """Bytes, packets and dropped packets by link, and lost and cut packets by way."""
        ways = {
            f"{one} to {other}": {
                "lost": int(self.net.way_counts[way, LOST]),
                "cut": int(self.net.way_counts[way, CUT_OFF]),
            }
            for (one, other), way in self._ways.items()
            if one != other
        }
        return {name: link.counters() for name, link in self.links.items()} | ways
