"""Poll the engine for what it holds, to notice a restart, a sleep, or a load by somebody else.

Invariant: a version stays served only while the engine's label, its path and every worker's manifest agree with it.
A label alone is never enough to adopt an engine.

Locking: every poll runs under the engine lock, so it never sees an update half done. `look` takes the lock, in the task
`run` and in the update task. `check_condition` and `watch_drain` rely on the lock that an update holds. `mistrust` does
not await, and any request handler may call it.
"""

from __future__ import annotations

import asyncio
import contextlib

from ....engines.plugin_protocol import Reply
from ...drivers.base import Condition, EngineAsleepError, EngineError, EngineRefusedError, Running
from ..attempts import Attempts
from ..context import UpdateContext
from ..follower import Follower
from ..pause import PauseControl
from ..serving import ServingState
from ..state_machine import MOVING, State
from .slot_health import SlotHealth


class EngineMonitor:
    """Compares the engine's own account of its weights with the serving state, and corrects the latter."""

    def __init__(
        self, context: UpdateContext, serving: ServingState, pauses: PauseControl, slots: SlotHealth, attempts: Attempts
    ) -> None:
        self.workers: tuple[Reply, ...] = ()
        """How the workers last described themselves."""
        self._context, self._engine, self._gate = context, context.engine, context.gate
        self._serving, self._pauses, self._slots, self._attempts = serving, pauses, slots, attempts
        self._suspicion = asyncio.Event()
        self._inherited = False
        """Whether a pause that an earlier gateway may have left behind has been ended."""

    @property
    def stale_modules(self) -> list[str]:
        """Modules that patching left different from a full reload. Their weights are reloaded instead."""
        return sorted({name for worker in self.workers for name in worker.stale})

    async def run(self) -> None:
        """Poll the engine at every interval, and at once after `mistrust`, until cancelled."""
        while True:
            await self.look()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._context.watch_s):
                    await self._suspicion.wait()
            self._suspicion.clear()

    async def watch_drain(self) -> None:
        """Poll the engine until cancelled, for an update that holds the lock while requests still enter."""
        while True:
            await asyncio.sleep(self._context.watch_s)
            await self._look(adopt=False)

    def mistrust(self, why: str) -> None:
        """Refuse requests until the engine has been checked again, after a wrong label or a broken connection."""
        if self._context.machine.state not in MOVING:
            self._serving.set_engine_failure(why)
            self._suspicion.set()

    async def look(self) -> None:
        """Ask the engine what it holds, and forget what it no longer holds. An engine that is down is not asked."""
        if not self._serving.down:
            async with self._context.lock:
                if not self._serving.down:  # at SIGTERM, vLLM waits for a call that its workers will never answer
                    await self._look(adopt=True)
        if self._serving.down:  # also if that began during the poll, which may have opened the gate
            self._serving.take_down(self._serving.down)

    async def _look(self, *, adopt: bool) -> None:
        serving = self._serving
        before = serving.engine_failure
        try:
            running = await self._engine.running()
            base = next((each for each in serving.followers if not each.target.adapter and self._engine.loads), None)
            if base:
                self._compare(base, running)
            await self.check_condition()
            serving.engine_failure = serving.engine_failure if self._context.limits.overdue else ""
            if adopt and base and not self._gate.applied(base.target.stream):
                await self._adopt(base, running)
            await self._compare_adapters()
        except EngineError as error:
            serving.engine_failure = str(error)
        serving.settle()
        if before != serving.engine_failure:
            self._attempts.refused.clear()
            serving.news.set()

    def _compare(self, follower: Follower, running: Running) -> None:
        stream = follower.target.stream
        applied = self._gate.applied(stream)
        if applied is None:
            return
        if running.label != str(applied.version) or running.path not in {None, self._serving.path(stream)}:
            # The engine has restarted, or somebody else has updated it. Its adapters are gone with the weights.
            self._attempts.refused.clear()
            why = f"version {running.label!r}, not {applied.version}"
            if running.label == str(applied.version):
                why = f"weights from {running.path!r}, not from {self._serving.path(stream)}"
            self._serving.lose(f"the engine reports {why}")

    async def check_condition(self) -> None:
        """Forget weights that the workers no longer hold. Raises EngineAsleepError if the engine must be left alone.

        A pause counts only while a version is served. Otherwise it is the remainder of an interrupted update.
        """
        serving = self._serving
        ask = getattr(self._engine, "condition", None)  # a driver that was written for 0.1.0 has none
        condition = await self._pauses.without_own_pause((ask and await ask()) or Condition())
        self.workers = condition.workers
        served = {
            each.target: applied for each in serving.followers if (applied := self._gate.applied(each.target.stream))
        }
        serving.suspended = condition.asleep or (condition.paused and (serving.suspended or bool(served)))
        for target, applied in served.items():
            if not condition.workers and serving.suspended:
                serving.forget(
                    target, "the engine was suspended, and only the plugin can tell whether it kept its weights"
                )
            elif not target.adapter and any(worker.manifest != applied.manifest for worker in condition.workers):
                serving.lose(f"the engine has discarded or replaced version {applied.version}")
        if serving.suspended:
            raise EngineAsleepError(
                f"{self._engine.name} is {'asleep' if condition.asleep else 'paused'}; updates wait"
            )

    async def _compare_adapters(self) -> None:
        """Notice a restart by the adapters' paths, if there is no version of the base model to notice it by."""
        targets = [each.target for each in self._serving.followers if self._gate.applied(each.target.stream)]
        if not all(target.adapter for target in targets):
            return
        for target in targets:
            if (path := await self._engine.adapter_path(target.adapter)) != self._serving.path(target.stream):
                self._serving.forget(target, f"the engine has adapter {target.adapter} from {path}")

    async def _adopt(self, follower: Follower, running: Running) -> None:
        """Adopt an engine that an earlier gateway updated, if the plugin or the path confirms its label."""
        if self._serving.lost or self._context.machine.state is State.ERROR:
            return
        for known in follower.known:
            if str(known.version) != running.label:
                continue
            confirmed = await self._context.loader.holds(known.manifest)
            if confirmed or (confirmed is None and known.path is not None and known.path == running.path):
                await self._engine.resume()  # that gateway may have been killed during the pause
                await self._flush_inherited()
                await self._slots.ask_group(follower)
                self._serving.adopted(follower, known, (await self._engine.running()).path)
                return
        if not self._inherited and (running.label or "").isdecimal():
            await self._engine.resume()  # or the reload would wait for requests that cannot end
            self._inherited = True

    async def _flush_inherited(self) -> None:
        """Drop what an earlier gateway let the engine cache without a version key, so that no update has to drain."""
        self._gate.unsalted = self._gate.active > 0
        if self._gate.unsalted:
            return
        try:
            await self._engine.flush()
        except EngineError as error:
            self._gate.unsalted = True
            if not isinstance(error, EngineRefusedError):  # SGLang refuses while it has requests
                raise
