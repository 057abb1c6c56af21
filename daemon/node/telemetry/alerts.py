"""Detect stream problems: a silent publisher, withheld versions and misuse of a publisher key."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from typing import Final

from ....protocol.gossip.equivocation import alarms
from ..net.driver import SwarmDriver
from ..publish.publisher import Publisher
from ..publish.restore_guard import Backup

FROZEN_S: Final = 60.0
"""The age of the publisher's last heartbeat that raises an alert. Six heartbeats are missing by then."""


class Alerts:
    """Reports the problems of this node's streams."""

    def __init__(self, driver: SwarmDriver, publisher: Publisher, backup: Backup | None = None) -> None:
        self._backup = backup
        self._view = driver.view
        self._publisher = publisher
        self._since_s: dict[str, float] = {}

    def track(self, streams: Iterable[str]) -> None:
        """Set the followed streams. A publisher's silence counts from when its stream was first followed."""
        self._since_s = {stream: self._since_s.get(stream, time.monotonic()) for stream in streams}

    def head_age_s(self, stream: str) -> float | None:
        """Return the age of the publisher's last heartbeat, including any clock skew, or None before the first."""
        beacon = self._view.records.beacons.get(stream)
        return None if beacon is None else max(0.0, time.time() - beacon[0].at)

    def problems(self, streams: Iterable[str]) -> Iterator[str]:
        """What is wrong, one line each."""
        for stream in sorted(streams):
            for problem in self._of(stream):
                yield f"stream {stream}: {problem}"

    def _of(self, stream: str) -> Iterator[str]:
        gossip = self._view.records
        record, header = gossip.streams.get(stream), gossip.head_header(stream)
        age_s = self.head_age_s(stream)
        silent_s = time.monotonic() - self._since_s.setdefault(stream, time.monotonic())
        if age_s is not None and age_s > FROZEN_S:
            yield (
                f"its publisher was last heard {age_s:.0f} s ago: it stopped, this node is cut off from it, "
                "or a clock is wrong; this node may be serving an old version"
            )
        elif age_s is None and header is not None and silent_s > FROZEN_S:
            yield (
                f"its publisher has not been heard for {silent_s:.0f} s, since this node began to follow it; "
                "this node may be serving an old version"
            )
        beacon = gossip.beacons.get(stream)
        if beacon is not None and age_s is not None and age_s <= FROZEN_S:
            newest = (header.epoch, header.version) if header else (0, 0)
            if (beacon[0].epoch, beacon[0].version) > newest:
                yield f"its publisher has version {beacon[0].version}, but no peer has sent its manifest"
        if stream in gossip.contradictions:
            yield (
                "the CA has named two publishers in one epoch, and nodes may follow one or the other: "
                "'patchswarm publisher adopt' on the right one begins a new epoch"
            )
        if record is None:
            return
        backup = self._backup if self._publisher.owns(stream) else None
        backup_had = backup.latest.get(stream, (0, 0)) if backup else (0, 0)
        yield from alarms(gossip.headers(stream), record.epoch, str(backup or ""), backup_had)
        mark = self._publisher.newest_made(stream)
        seeding = self._view.is_seeding(stream)
        if mark is not None and not seeding and self._view.chain_bytes_left(stream) is None:
            yield "no connected peer offers patches to its latest version, which this head lacks; publish it again"
        if mark is None or header is None or (header.epoch, header.version) <= mark:
            return
        if backup is not None and mark <= backup_had:
            yield (
                f"version {header.version} is newer than {backup}, from which this head was restored; "
                "the head is fetching it from its peers"
            )
        else:
            yield (
                f"version {header.version} is signed with this node's publisher key, and not by this node: the key is "
                "stolen, or the home is a copy or an old backup; 'patchswarm publisher rotate' replaces the key"
            )
