"""Announce each stream's latest version periodically, so that hosts can tell an idle trainer from a partition."""

from __future__ import annotations

import asyncio
import time
from typing import Final

import structlog
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ....protocol.wire.manifest import Beacon
from ....protocol.wire.messages import ObjectKind
from ....protocol.wire.signatures import sign
from ....storage.errors import StorageError
from ..net.driver import SwarmDriver
from .publisher import Publisher

EVERY_S: Final = 10.0

_log: Final = structlog.get_logger(__name__)


class Heartbeat:
    """Signs a heartbeat for each stream that this node publishes. `run` is its task."""

    def __init__(self, publisher: Publisher, driver: SwarmDriver, key: Ed25519PrivateKey) -> None:
        self._publisher = publisher
        self._driver = driver
        self._key = key

    async def run(self) -> None:
        """Send heartbeats until cancelled."""
        while True:
            try:
                self.say(int(time.time()))
            except (StorageError, OSError) as error:  # an unreadable catalog must not stop the daemon
                _log.warning("could not send a heartbeat", reason=str(error))
            await asyncio.sleep(EVERY_S)

    def say(self, unix_s: int) -> None:
        """Send one heartbeat per stream."""
        if self._driver.renewal.is_copied or self._driver.view.unconfirmed() or self._driver.term.replaced.is_set():
            return
        gossip = self._driver.view.records
        for stream, record in list(gossip.streams.items()):
            head = gossip.head_header(stream)
            if head is None or head.epoch != record.epoch or not self._publisher.owns(stream):
                continue
            made = self._publisher.newest_made(stream)
            if made is not None and made < (head.epoch, head.version):
                continue  # someone else signed it with this key
            beacon = Beacon(stream, head.epoch, head.version, head.digest, unix_s)
            self._driver.publish(ObjectKind.BEACON, sign(beacon, self._key))
