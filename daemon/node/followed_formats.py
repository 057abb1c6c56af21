"""Extend `streams.follow` to the formats of a stream, on its head and its trainer nodes. Other nodes store one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from ...protocol.gossip.formats import likely_main, main_stream, possible_main
from ..config.schema import Config
from .net.driver import SwarmDriver

_CHECK_S: Final = 1.0
"""The polling interval. The swarm reports no events for a stream that is not followed."""


class FollowedFormats:
    """Follows the formats that this node publishes.

    `owns` says which streams this node signs, and `by_token` is the stream of its publish token, if it has one.
    """

    def __init__(self, driver: SwarmDriver, config: Config, owns: Callable[[str], bool], by_token: str) -> None:
        self._driver, self._view, self._records = driver, driver.view, driver.view.records
        self._config = config
        self._owns = owns
        self._by_token = by_token
        self.needed: set[str] = set()
        """The streams that are followed because this node publishes them in several formats."""

    async def run(self) -> None:
        """Follow new formats until cancelled."""
        while True:
            await asyncio.sleep(_CHECK_S)
            self.refresh()

    def refresh(self) -> None:
        """Follow the formats that gossip shows."""
        before, self.needed = self.needed, set()
        for stream in sorted(self._records.streams):
            main = (likely_main if self._owns(stream) else main_stream)(self._records, stream)
            if main == stream or not (self._owns(stream) or main == self._by_token):
                continue
            for each in main, stream:
                if self._config.streams.follows(each, main):
                    self.needed.add(each)
            is_new = stream in self.needed - before
            if is_new and not (self._owns(stream) or self._config.keeps_replica(stream, main)):
                self._driver.set_seeding(stream, seeding=True)
        self._follow(*sorted(self.needed))

    def add(self, stream: str) -> None:
        """Follow a format of which this node makes a part, even before a header shows that it is one."""
        main = possible_main(self._records, stream)
        if self._view.follows(main) and self._config.streams.follows(stream, main):
            self._follow(stream)

    def _follow(self, *streams: str) -> None:
        if new := [each for each in streams if not self._view.follows(each)]:
            self._driver.set_follow((*self._view.follow, *new))
