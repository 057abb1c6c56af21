"""Carry out the stages of a check, and judge each one.

One engine starts on the model and takes steps, all but the last under traffic. A second starts on the result, and then
reloads the model in full. Each is thus the fresh start with which the other's update is compared. If they differ, up to
two more starts show whether fresh engines differ as much from each other.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from typing import Final

from ..runtime.threads import first
from .cluster import Cluster
from .comparison import REPEATS, Observation, compare
from .host import CheckFailedError, Host, NoVerdictError
from .report import Report

_ORDINARY_STEPS: Final = 3
"""How many steps must follow the last delta check, whose reload would hide a delta's errors."""
_MAX_STEPS: Final = 12
_REPEATABLE: Final = {"vllm": "VLLM_BATCH_INVARIANT=1", "sglang": "--enable-deterministic-inference"}


@dataclass(frozen=True)
class Procedure:
    """One check. `arguments` are the trailing arguments of `serve`, and `begin` is called with each stage's name."""

    cluster: Cluster
    arguments: Sequence[str]
    keys: Sequence[str]
    timeout_s: float
    report: Report
    begin: Callable[[str], None]

    async def run(self) -> None:
        """Fill the report. Raises CheckFailedError for a wrong result, and DaemonError if there is no result."""
        report = self.report
        async with self._start("on the model") as host:
            originals = [await self._observe(host)]
            await first(self._take_steps(host), host.traffic())
            await self._take_idle_step(host)
            stepped = await self._observe(host)
            report.verification, report.layout = host.status.verification, host.status.layout
            _require_no_fallback(report)
        async with self._start("afresh on the last step", "--update", "full") as host:
            finals = [await self._observe(host)]
            await self._reload(host, 0)
            report.reload, reloaded = host.status.moves[-1], await self._observe(host)

        def problem() -> str:
            report.after_steps = steps = compare(stepped, finals, originals)
            report.after_reload = reload = compare(reloaded, originals, finals)
            found = {"the steps": steps.problem, "a full reload": reload.problem}
            return next((f"after {update}, {text}" for update, text in found.items() if text), "")

        for starts in (originals, finals):
            if not (text := problem()):
                break
            try:
                async with self._start("again, to see whether its starts differ", "--update", "full") as host:
                    starts.append(await self._observe(host))
                    if starts is originals and problem():
                        await self._reload(host, len(report.steps))
            except NoVerdictError as error:
                raise NoVerdictError(f"{text}; a further start to confirm the difference failed: {error}") from None
        if text := problem():
            raise CheckFailedError(text)
        if not (report.after_steps and report.after_steps.is_conclusive):
            raise NoVerdictError(
                "no difference was found, but the steps changed the logprobs too little to stand out from noise",
                remedy=f"check again with {_REPEATABLE[report.engine]}",
            )
        layers = report.model.get("num_hidden_layers")
        if isinstance(layers, int) and not report.after_steps.shows_one_of(layers):
            note = "The logprobs vary too much to show a single layer that is served from an old copy."
            report.notes.append(f"{note} To rule that out, check again with {_REPEATABLE[report.engine]}.")

    @contextlib.asynccontextmanager
    async def _start(self, purpose: str, *options: str) -> AsyncIterator[Host]:
        self.begin(f"Starting {self.report.engine} {purpose}")
        self.report.starts += 1
        async with self.cluster.host([*options, *self.arguments], self.keys, self.timeout_s) as host:
            note = "The engine's own load could not be confirmed, so each fresh start was followed by a reload."
            if host.status.moves[0].method != "start" and note not in self.report.notes:
                self.report.notes.append(note)
            yield host
            self.begin(f"Stopping {self.report.engine}")

    async def _observe(self, host: Host) -> Observation:
        self.begin("Recording tensors and logprobs")
        observation = await host.observe()
        _require_no_repair(host)
        return observation

    async def _reload(self, host: Host, steps: int) -> None:
        self.begin("Reloading in full under traffic")
        await first(self._update(host, steps), host.traffic())

    async def _update(self, host: Host, steps: int) -> None:
        await host.serving(await self.cluster.publish(steps))

    async def _take_steps(self, host: Host) -> None:
        report, steps = self.report, self.report.steps
        report.layout = host.status.layout
        while len(steps) < _ORDINARY_STEPS or any(each.checked for each in steps[-_ORDINARY_STEPS:]):
            if len(steps) == _MAX_STEPS:
                raise CheckFailedError(f"deltas are still compared with a full reload after {_MAX_STEPS} steps")
            await self._step(host, "under traffic")

    async def _take_idle_step(self, host: Host) -> None:
        """Detect weights that the engine prefetches.

        Their stale copy serves one forward pass, which traffic would hide.

        A kernel may round differently now and then, so only a deviation after each of several steps counts.
        """
        for _ in range(REPEATS):
            await self._step(host, "to the idle engine")
            if not (deviation := await host.first_deviation()):
                return
        raise CheckFailedError(
            f"the logprobs of the first answer after each step differ from later ones by {deviation:.2g}, "
            "which suggests that the engine prefetches weights"
        )

    async def _step(self, host: Host, how: str) -> None:
        report = self.report
        self.begin(f"Applying step {len(report.steps) + 1} {how}")
        await self._update(host, len(report.steps) + 1)
        report.steps.append(host.status.moves[-1])
        report.layout, report.requests = host.status.layout, host.answered
        _require_no_repair(host)


def _require_no_fallback(report: Report) -> None:
    """Fail if an engine took a delta but reloaded another step in full, unless it has nothing left to patch."""
    if any(step.method == "delta" for step in report.steps) and report.layout and report.layout.patched_bytes:
        for number, step in enumerate(report.steps, 1):
            if step.method == "full":
                raise CheckFailedError(f"step {number} fell back to a full reload: {step.reason}")


def _require_no_repair(host: Host) -> None:
    """Fail if the gateway has repaired a fault. The engine would then match a fresh start, which hides the fault."""
    status = host.status
    if status.verification and status.verification.mismatches:
        raise CheckFailedError(f"tensor {status.verification.last_mismatch!r} in the engine differed from its version")
    for before, move in zip(status.moves, status.moves[1:], strict=False):
        if move.method == "start":
            raise CheckFailedError(f"the engine had to be restarted for version {move.version}")
        if move.loads > 1 or move.version == before.version:
            raise CheckFailedError(f"version {move.version} had to be loaded again: {move.reason}")
