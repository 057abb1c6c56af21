"""Decode the step that a reader of relative deltas will ask for next, while it arrives or the last one is applied."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from ...protocol.bitmap import iterate
from ...protocol.swarm.patch_state import PatchState
from ...protocol.wire.manifest import Route
from ..net.driver import SwarmDriver
from ..runtime.threads import Reserved, finish
from .building.relative_steps import RelativeSteps

EARLY_BYTES: Final = 2 << 20
"""Chunks of an incomplete step wait until there are so many bytes of them, since each round of decoding has a cost."""

IDLE_S: Final = 300.0
"""The memory for deltas is freed when no reader has asked or waited for one in this time."""


class DecodeAhead:
    """Feeds one stream's `steps` with chunks. `run` is its task, and everything runs on the event loop."""

    def __init__(self, steps: RelativeSteps, driver: SwarmDriver) -> None:
        self._steps = steps
        self._driver = driver
        self._source = b""
        self._idle_at_s: float | None = None
        self.on_idle: Callable[[], object] = lambda: None
        self.on_step: Callable[[PatchState], object] = lambda _: None
        """Called before chunks of a step are decoded."""
        self._woken = asyncio.Event()
        self._threads = Reserved("steps")
        self.wake = self._woken.set
        """Call this when a chunk has been stored."""

    def follow(self, manifest: bytes) -> None:
        """Decode the step after this version."""
        self._source = manifest
        self.note_reader()

    def note_reader(self) -> None:
        """Keep the memory for deltas for IDLE_S from now, and no longer."""
        self._idle_at_s = asyncio.get_running_loop().time() + IDLE_S
        self.wake()

    def step_after(self, manifest: bytes) -> PatchState | None:
        """Return the latest attempt at a step from a version, once its layout is here."""
        patches = reversed([*self._driver.view.patches.values()])
        coming = [each for each in patches if each.source == manifest and not each.lacks_layout()]
        steps = (each for each in coming if each.transition is None or each.transition.kind is Route.STEP)
        return max(steps, key=lambda each: each.version, default=None)

    async def run(self) -> None:
        """Decode until cancelled, and then free the memory."""
        try:
            await self._decode()
        finally:
            if self._idle_at_s is not None:
                await finish(self._threads.do(self._steps.release))

    async def _decode(self) -> None:
        while True:
            try:
                async with asyncio.timeout_at(self._idle_at_s):
                    await self._woken.wait()
            except TimeoutError:
                self._source, self._idle_at_s = b"", None
                self.on_idle()
                await finish(self._threads.do(self._steps.release))
            self._woken.clear()
            patch = self.step_after(self._source) if self._source else None
            if patch is None or (of := patch.transition or patch.opening) is None:
                continue
            lacking = list(iterate(self._steps.lacks(patch.attempt, patch.have.data)))
            if patch.complete():
                self._source = b""
            if sum(patch.chunks[ordinal][1] for ordinal in lacking) >= EARLY_BYTES:
                new = [(ordinal, patch.chunks[ordinal][0]) for ordinal in lacking]
                self.on_step(patch)
                await finish(self._threads.do(self._steps.decode, of, new))
