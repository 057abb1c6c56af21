"""Choose the addresses to dial, and back off after failures."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import Final

from ..backoff import doubled
from ..rng import Rng
from ..wire.manifest import NodeRecord

FIRST_RETRY_S: Final = 0.25
LAST_RETRY_S: Final = 15.0
HEAD_START_S: Final = 2.0
DIALS_PER_TURN: Final = 16
ENOUGH: Final = 3
"""With this many peers, a node stops dialing its seed addresses."""


@dataclass(slots=True)
class _Try:
    failures: int = 0
    next_s: float = 0.0
    dialling: bool = False  # from the dial until its connection ends
    node: bytes = b""  # the node that last answered there


class Dialer:
    """Keeps a node connected: to its seed addresses until it has enough peers, and to its topology neighbors."""

    def __init__(self, seeds: Iterable[str], chance: Rng) -> None:
        self._seeds = tuple(seeds)
        self._chance = chance
        self._tries: dict[str, _Try] = {}
        self._has_looked = False
        self._sought: tuple[str, ...] = ()
        self._seek_s = LAST_RETRY_S
        self.needs_seeds = False
        """Whether to dial the seeds even with enough peers."""

    def add_seeds(self, addresses: Iterable[str]) -> None:
        """Treat more addresses as seeds."""
        self._seeds = tuple(dict.fromkeys((*addresses, *self._seeds)))

    def seek(self, addresses: Iterable[str], every_s: float, now_s: float) -> None:
        """Dial these addresses too, with at most `every_s` between attempts, until the next call."""
        self._sought, self._seek_s = tuple(addresses), every_s
        for attempt in filter(None, map(self._tries.get, self._sought)):
            attempt.next_s = min(attempt.next_s, now_s + every_s)

    def due(
        self,
        nodes: Mapping[bytes, NodeRecord],
        me: bytes,
        wanted: AbstractSet[bytes],
        connected: AbstractSet[bytes],
        now_s: float,
    ) -> list[str]:
        """Return the addresses to dial now, at most one per node.

        If two nodes can dial each other, the one with the higher ID waits a little, to avoid duplicate connections.
        There is no wait on the first call, because the others do not know yet that this node has restarted.
        """
        has_just_begun, self._has_looked = not self._has_looked, True
        known: dict[str, bytes] = {}
        for node in wanted:
            for address in nodes[node].addresses if node in nodes else ():
                # A connected node may advertise an address that belongs to another.
                if address not in known or known[address] in connected:
                    known[address] = node
        mine = nodes[me].addresses if me in nodes else ()
        seeds = self._seeds if self.needs_seeds or len(connected) < ENOUGH else ()
        candidates = dict.fromkeys((*self._sought, *seeds), b"") | known
        for address in [address for address, attempt in self._tries.items() if not attempt.dialling]:
            if address not in candidates and address not in self._seeds:
                del self._tries[address]
        dialling = {known.get(address) or attempt.node for address, attempt in self._tries.items() if attempt.dialling}
        due: list[str] = []
        for address, owner in sorted(candidates.items(), key=lambda item: self._rank(item[0])):
            node = owner or self._node_at(address)
            if node in connected or (node and node in dialling) or address in mine:
                continue
            attempt = self._tries.get(address)
            if attempt is None:
                is_left_to_it = bool(node and mine and node < me) and not has_just_begun
                wait_s = HEAD_START_S if is_left_to_it else 0.0
                attempt = self._tries[address] = _Try(next_s=now_s + wait_s)
            if not attempt.dialling and attempt.next_s <= now_s and len(due) < DIALS_PER_TURN:
                attempt.dialling = True
                dialling.add(node)
                due.append(address)
        return due

    def failed(self, address: str, now_s: float) -> None:
        """Back off exponentially, with jitter, after a dial failed or its connection ended."""
        attempt = self._tries.setdefault(address, _Try())
        wait_s = doubled(FIRST_RETRY_S, attempt.failures, self._seek_s if address in self._sought else LAST_RETRY_S)
        attempt.failures += 1
        attempt.dialling = False
        attempt.next_s = now_s + wait_s * self._chance.uniform(0.5, 1.0)

    def worked(self, address: str, node: bytes) -> None:
        """Record that a dial reached a member that sent its Hello."""
        attempt = self._tries.setdefault(address, _Try())
        attempt.failures = 0
        attempt.node = node

    def reachable(self, addresses: Iterable[str], now_s: float) -> None:
        """Retry these addresses now. Another node at their site was reached, so the path may work again."""
        for address in addresses:
            attempt = self._tries.get(address)
            if attempt is not None and attempt.failures and not attempt.dialling:
                attempt.next_s = min(attempt.next_s, now_s)

    def _rank(self, address: str) -> tuple[bool, int]:
        """Return an address's sort key, so that dead addresses do not starve those listed after them."""
        attempt = self._tries.get(address)
        return address not in self._sought, attempt.failures if attempt else 0

    def _node_at(self, address: str) -> bytes:
        attempt = self._tries.get(address)
        return attempt.node if attempt else b""
