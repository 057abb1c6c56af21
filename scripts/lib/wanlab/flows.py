"""Classify the TCP connections of the lab and count their bytes.

Counted is the stream, not the packets: bytes that TCP sent again are counted once. That tells what a program sent
apart from what the path made of it, and works for every program alike.
"""

from __future__ import annotations

from typing import Final

import numpy as np

from . import forwarding
from .forwarding import ADDRESSES, FIRST_BYTES, MOST_FLOWS, PORTS, SEEN_FIRST, STREAM, see

LANE_MAGIC: Final = b"PSLANE1\n"


class Flows:
    """Follows every TCP packet that enters the network. `seen` is what `forwarding` works with."""

    def __init__(self) -> None:
        self.seen = forwarding.Flows(np.zeros((MOST_FLOWS, 5), np.int64), np.zeros((MOST_FLOWS, FIRST_BYTES), np.uint8))

    def see(self, packet: bytes) -> None:
        """Count a packet."""
        see(self.seen, np.frombuffer(packet, np.uint8).copy(), len(packet))

    def totals(self) -> list[tuple[str, str, str, int]]:
        """(source address, destination address, kind, stream bytes) summed over connections.

        The kind is "lane" for plain data connections of patchswarm, "tls" for its control connections, or "other".
        """
        flows: dict[tuple[bytes, bytes], tuple[bytes, int]] = {}
        for place in np.flatnonzero(self.seen.table[:, PORTS]):
            flow = [int(number) for number in self.seen.table[place]]
            key = flow[ADDRESSES].to_bytes(8, "big"), flow[PORTS].to_bytes(4, "big")
            flows[key] = self.seen.first[place, : flow[SEEN_FIRST]].tobytes(), flow[STREAM]
        sums: dict[tuple[str, str, str], int] = {}
        for (addresses, ports), (first, size) in flows.items():
            answered, _ = flows.get((addresses[4:] + addresses[:4], ports[2:] + ports[:2]), (b"", 0))
            kind = _kind(first) or _kind(answered) or "other"
            source, target = _address(addresses[:4]), _address(addresses[4:])
            sums[source, target, kind] = sums.get((source, target, kind), 0) + size
        return [(*key, size) for key, size in sums.items()]


def _kind(first: bytes) -> str:
    if first == LANE_MAGIC:
        return "lane"
    return "tls" if first[:2] == b"\x16\x03" else ""


def _address(packed: bytes) -> str:
    return ".".join(map(str, packed))
