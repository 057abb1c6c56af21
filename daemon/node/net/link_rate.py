"""Estimate how fast a patch travels from this node to the slowest site that follows its stream."""

from __future__ import annotations

import statistics
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

from .data.congestion import Reading
from .peer import Peer
from .view import View

LAN_RATE: Final = 10e9 / 8
"""Bytes per second assumed for a nearby peer that has received too little to be measured."""

MEASURED_BYTES: Final = 256 * 1024
"""A connection that has delivered less is still in slow start."""


def link_rate(view: View, peers: Mapping[int, Peer], stream: str) -> float:
    """Return the bytes per second to the slowest site, or 0 if a site's rate is unknown or nobody follows."""
    followers = {node: each.site for node, each in view.assignable(stream).items() if node != view.node}
    rates = defaultdict(list)
    for state in view.connected():
        if state.node in followers and (peer := peers.get(state.number)):
            rates[followers[state.node]].append(peer_rate(filter(None, (lane.read() for lane in peer.lanes))))
    known = ([rate for rate in rates[site] if rate] for site in set(followers.values()))
    return min((statistics.median_low(each) if each else 0.0 for each in known), default=0.0)


def peer_rate(connections: Iterable[Reading]) -> float:
    """Return the bytes per second of a peer's data connections together, or 0 if that is unknown."""
    readings = list(connections)
    if measured := sum(each.delivery_rate for each in readings if each.acked_bytes >= MEASURED_BYTES):
        return measured
    return LAN_RATE if any(each.is_near for each in readings) else 0.0
