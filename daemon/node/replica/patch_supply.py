"""Fetch the patches and metadata of versions outside the planned chain, and keep them while they are in use.

Locking: every method runs on the event loop.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from ....protocol.swarm.patch_state import PatchState
from ....protocol.wire.manifest import Transition
from ....storage.chunk_store import ChunkStore
from ....storage.errors import NotRetainedError
from ....storage.parallel import for_each
from ...runtime.threads import finish
from ..net.driver import SwarmDriver

STALL_S: Final = 30.0
"""A download is given up after this long without a new chunk."""

_UNOFFERED_S: Final = 5.0
"""Replaces STALL_S if this node has no open request, because no peer offers the missing chunks."""

_AHEAD: Final = 8
"""This many patches are downloaded at a time, because each chunk costs work for all of them."""

_POLL_S: Final = 0.05


class PatchSupply:
    """One stream's downloads for readers of other versions than the latest."""

    def __init__(self, stream: str, driver: SwarmDriver, store: ChunkStore, threads: int) -> None:
        self._stream = stream
        self._driver = driver
        self._store = store
        self._threads = threads
        self.kept: Counter[bytes] = Counter()
        """The publish IDs that retention must leave alone."""

    @contextmanager
    def keeping(self, patches: Iterable[Transition]) -> Iterator[None]:
        """Keep these patches while the context lasts."""
        attempts = Counter(patch.attempt for patch in patches)
        self.kept += attempts
        try:
            yield
        finally:
            self.kept -= attempts

    async def fetch(self, patches: Sequence[Transition]) -> None:
        """Return once the patches are stored. Raises NotRetainedError."""
        plan, added = self._driver.view.plan(self._stream), set[bytes]()
        later, ahead = deque(patches), list[Transition]()
        gone = f"a patch of {self._stream} is no longer announced"
        if plan is None or len(self._states(patches)) < len(patches):
            raise NotRetainedError(gone)

        def is_lacking(patch: Transition) -> bool:
            if (state := self._driver.view.patches.get(patch.attempt)) is None:
                raise NotRetainedError(gone)
            return not state.complete()

        def left() -> int:
            ahead[:] = filter(is_lacking, ahead)
            while later and len(ahead) < _AHEAD:
                if is_lacking(patch := later.popleft()):
                    ahead.append(patch)
            # Another user of the set may have ended its own request.
            if unwanted := {patch.attempt for patch in ahead} - plan.restore:
                added.update(unwanted)
                self._driver.want_patches(self._stream, unwanted, ())
            return len(later) + sum(1 + state.missing_bytes() for state in self._states(ahead))

        try:
            while later:
                await self._until_none(left, "patches", ahead)
                later.extend(filter(is_lacking, patches))  # a rescan may have found a chunk missing meanwhile
        finally:
            if added:
                self._driver.want_patches(self._stream, (), added)

    async def patch_to(self, manifest: bytes) -> Transition:
        """Return a patch to a version, once its metadata is stored. Raises NotRetainedError."""
        driver, stream = self._driver, self._stream
        if (patch := driver.view.transition_to(stream, manifest)) is not None:
            return patch
        plan, added = driver.view.plan(stream), set[bytes]()

        def left() -> int:
            states = self._states(patches := driver.view.records.patches_to(stream, manifest))
            if plan is None or not states:
                raise NotRetainedError(f"that version of {stream} is unknown, or is no longer announced")
            if all(driver.view.is_metadata_lost(each, time.monotonic()) for each in patches):
                raise NotRetainedError(f"the metadata of the latest version of {stream} was lost with its head")
            if manifest not in plan.metadata_of:
                added.add(manifest)
                driver.want_metadata(stream, plan.metadata_of | added)
            return min(state.missing_meta().bit_count() for state in states)

        try:
            while (patch := driver.view.transition_to(stream, manifest)) is None:
                await self._until_none(left, "metadata", driver.view.records.patches_to(stream, manifest))
                await asyncio.sleep(0)
        finally:
            if added and plan is not None:
                driver.want_metadata(stream, plan.metadata_of - added)
        return patch

    async def find_lost(self, patches: Iterable[Transition]) -> None:
        """Check all chunks of some patches after one was found damaged, so that one download replaces them all."""
        names = [name for state in self._states(patches) for name, _ in (*state.meta, *state.chunks.values())]
        await finish(asyncio.to_thread(for_each, self._store.check, names, self._threads))
        self._driver.rescan(self._stream)

    def _states(self, patches: Iterable[Transition]) -> list[PatchState]:
        known = self._driver.view.patches
        return [known[patch.attempt] for patch in patches if patch.attempt in known]

    async def _until_none(self, left: Callable[[], int], what: str, patches: Sequence[Transition]) -> None:
        last, progress_s, asking_s = 0, 0.0, 0.0
        while count := left():
            now_s = time.monotonic()
            if count != last:
                last, progress_s, asking_s = count, now_s, now_s
            mirrored = self._driver.view.mirrored(self._stream)
            if any(each.attempt in mirrored and not each.complete() for each in self._states(patches)) or any(
                peer.requests and not peer.score.is_mute for peer in self._driver.view.connected()
            ):
                asking_s = now_s
            if now_s > min(progress_s + STALL_S, asking_s + _UNOFFERED_S):
                raise NotRetainedError(f"no connected peer supplies the {what} of a version of {self._stream}")
            await asyncio.sleep(_POLL_S)
