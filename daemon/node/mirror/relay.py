"""Download from the mirror for hosts that cannot read it, on a head that keeps no copy of the model."""

from __future__ import annotations

import time
from typing import Final

from ....protocol.chain.durability import MIRROR
from ....protocol.gossip.presence import downloads
from ..net.driver import SwarmDriver

STALLED_S: Final = 8.0
"""A host that reads the mirror itself offers a new chunk within this time."""


class MirrorRelay:
    """Notices the hosts that wait for a version that only the mirror has."""

    def __init__(self, driver: SwarmDriver) -> None:
        self._driver = driver
        self._progress: dict[str, tuple[int, float]] = {}  # by stream: the chunks that hosts offer, and since when

    def check(self, stream: str, target: bytes) -> None:
        """Fetch the patches to the mirror's newest version, `target`, if the connected hosts get none of them."""
        view, before = self._driver.view, self._progress.pop(stream, None)
        hosts = [peer for peer in view.connected() if peer.record and downloads(peer.record, stream)]
        if not view.is_seeding(stream) or not hosts:
            return
        holdings = view.holdings(stream)
        if holdings.without({MIRROR}).recipe(target) or not (recipe := holdings.recipe(target)):
            return
        offers = [[peer.offers.advertised(each.attempt) for each in recipe.chain] for peer in hosts]
        counts = [sum(each.data.bit_count() for each in offered if each) for offered in offers]
        now_s, total = time.monotonic(), sum(part.count for each in recipe.chain for part in each.parts)
        _, since_s = self._progress[stream] = before if before and before[0] == sum(counts) else (sum(counts), now_s)
        if now_s - since_s >= STALLED_S and max(counts) < max(total, 1):
            self._driver.relay(recipe.chain, hosts[0].number)
