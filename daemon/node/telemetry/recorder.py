"""Record swarm events and commits in the version timelines."""

from __future__ import annotations

from collections import OrderedDict, defaultdict, deque
from typing import Final

from ....protocol.swarm.effects import HeadMoved, RouteReady
from ....protocol.swarm.patch_state import PatchState
from ....protocol.wire.manifest import Manifest
from ..net.data.receiver import ChunkStored
from ..net.driver import LocalEffect, SwarmDriver
from ..replica.replica import Replica
from .timeline import TimelineEvent, Timelines

_KEPT: Final = 256
"""How many publish IDs are remembered as having received their first chunk."""

_RECENT: Final = 4
"""How many announced versions are remembered. A patch that is older than all of them gets no timeline."""


class TimelineRecorder:
    """Feeds `Timelines`. Used on the event loop."""

    def __init__(self, driver: SwarmDriver, lives: Timelines) -> None:
        self._view = driver.view
        self._lives = lives
        self._begun: OrderedDict[bytes, None] = OrderedDict()
        self._announced: defaultdict[str, deque[tuple[int, int]]] = defaultdict(lambda: deque(maxlen=_RECENT))

    def saw(self, effect: LocalEffect) -> None:
        """Record the timeline event that a swarm effect implies, if any."""
        gossip = self._view.records
        match effect:
            case ChunkStored(name):
                # All versions can share a metadata chunk, which then counts only for the newest one.
                patches = (patch for patch, _ in self._view.places(name))
                newest = max(patches, key=lambda patch: patch.version, default=None)
                if newest is not None and newest.attempt not in self._begun and not self._is_old_step(newest):
                    self._begin(newest.attempt)
            case HeadMoved(stream) if (head := gossip.head(stream)) is not None:
                if (head.epoch, head.version) not in self._announced[stream]:
                    self._announced[stream].append((head.epoch, head.version))
                self._note(head, TimelineEvent.ANNOUNCED)
            case RouteReady(_, route) if route:
                self._note(gossip.manifests.get(route[-1].target), TimelineEvent.COMPLETE)
            case _:
                pass

    async def follow(self, replica: Replica) -> None:
        """Record a stream's rebuilds, commits and verifications until cancelled. An earlier run's commit is skipped."""
        manifests = self._view.records.manifests
        replica.rebuilt = lambda manifest: self._note(manifests.get(manifest), TimelineEvent.REBUILT)
        before = current.manifest if (current := replica.newest()) else None
        while True:
            changed, current = replica.versions.changes(), replica.newest()
            if current is not None and current.manifest != before:
                self._note(manifests.get(current.manifest), TimelineEvent.COMMITTED)
                if current.proven:
                    self._note(manifests.get(current.manifest), TimelineEvent.VERIFIED)
            await changed.wait()

    def _is_old_step(self, patch: PatchState) -> bool:
        """Whether a host only passes through a patch's version. Its timeline would displace that of a recent one."""
        return bool(patch.source) and patch.version < min(self._announced[patch.stream], default=patch.version)

    def _begin(self, attempt: bytes) -> None:
        """Record a patch's first chunk. A snapshot or cumulative patch counts for its target version's timeline."""
        self._begun[attempt] = None
        if len(self._begun) > _KEPT:
            self._begun.popitem(last=False)
        series = self._view.patches[attempt]
        target = series.transition.target if series.transition else b""
        manifest = self._view.records.manifests.get(target)
        trace = manifest.attempt if manifest is not None else attempt
        epoch, version = series.version
        self._lives.note(series.stream, epoch, version, trace.hex(), TimelineEvent.FIRST_BYTE)

    def _note(self, manifest: Manifest | None, moment: TimelineEvent) -> None:
        if manifest is not None:
            self._lives.note(manifest.stream, manifest.epoch, manifest.version, manifest.attempt.hex(), moment)
