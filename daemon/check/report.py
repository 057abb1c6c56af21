"""Hold the findings of a check, and format them as text."""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator
from typing import Literal

import msgspec

from ..config.units import format_duration, format_size
from ..engines.plugin_protocol import LayoutInfo
from ..gateway.update.checks.verification import VerificationInfo
from ..gateway.update.switch import MoveInfo
from .comparison import Comparison

Row = tuple[str, str]


class Report(msgspec.Struct, kw_only=True):
    """The output of `check --json`. It is filled as the check goes on, so a failure leaves the later fields empty."""

    verdict: Literal["passed", "failed", "incomplete"] = "incomplete"
    problem: str = ""
    notes: list[str] = []
    patchswarm: str
    platform: str
    engine: str
    engine_release: str
    plugin_release: str
    arguments: list[str] = []
    model_bytes: int = 0
    model: dict[str, object] = {}
    """The architecture and the quantization, from config.json."""
    starts: int = 0
    requests: int = 0
    """How many requests were answered while the steps were applied."""
    layout: LayoutInfo | None = None
    steps: list[MoveInfo] = []
    reload: MoveInfo | None = None
    verification: VerificationInfo | None = None
    after_steps: Comparison | None = None
    after_reload: Comparison | None = None

    def headline(self) -> str:
        """Return the verdict as a sentence."""
        if self.problem:
            return f"{self.verdict.upper()}: {self.problem}"
        correct = "PASSED: the updated engine matches a fresh start"
        if self.steps[-1].method != "delta":
            return f"{correct}, but every step reloads the whole model."
        return f"{correct}, but some weights are reloaded." if self.layout and self.layout.causes else f"{correct}."

    def rows(self) -> Iterator[Row]:
        """Yield the findings, each with its subject."""
        yield "Engine", f"{self.engine} {self.engine_release}".strip()
        if self.layout:
            yield "Device", self.layout.device
            yield from _layout(self.layout)
        ordinary = [each for each in self.steps if not each.checked]
        for reason in dict.fromkeys(each.reason for each in ordinary if each.method == "full"):
            yield "Reloaded", f"The whole model, because {reason}."
        for reason in dict.fromkeys(each.files_reason for each in ordinary[-1:] if each.files_reason):
            yield "Rebuilt", f"The host rewrites its files for a step, because {reason}."
            yield "  Remedy", "Give serve --rebuild each-step, and a --slot-dir in RAM if the model fits there."
        if ordinary:
            pause = f"{format_duration(statistics.median(each.paused_s for each in ordinary))} for a step"
            against = f", against {format_duration(self.reload.paused_s)} for a full reload" if self.reload else ""
            yield "Pause", pause + against
        if checked := [each.paused_s for each in self.steps if each.checked]:
            yield "Delta check", f"{format_duration(sum(checked))} of pause, once for this engine, model and settings"
        if (passes := self.verification) and passes.passes:
            cost = f"{format_duration(passes.duration_s)} for a pass, or {passes.duration_s / passes.period_s:.3%}"
            yield "Verification", f"{cost} of the time at one pass in {format_duration(passes.period_s)}"
        if self.steps:
            yield "Traffic", f"{self.requests} requests answered during the steps"
        for subject, comparison in (("After steps", self.after_steps), ("After reload", self.after_reload)):
            if comparison:
                yield subject, _comparison(comparison)
        yield from (("Note", each) for each in self.notes)


def _layout(layout: LayoutInfo) -> Iterator[Row]:
    total = max(layout.total_bytes, 1)
    yield "Patched", f"{math.floor(1e4 * layout.patched_bytes / total) / 100:g}% of {format_size(total)}"
    for each in layout.causes:
        share = f"{100 * each.reloaded_bytes / total:.3g}% of the bytes"
        yield "Reloaded", f"{share}, when a tensor such as {each.example} changes. {each.cause}"
        yield "  Remedy", each.remedy or "There is none."
    if layout.unused:
        yield "Unused", f"{format_size(layout.unused_bytes)} that the engine does not load: {', '.join(layout.unused)}"


def _comparison(found: Comparison) -> str:
    tensors = f"{found.tensors - found.differing} of {found.tensors} tensors equal a fresh start's."
    tensors += f" Another {found.skipped} vary by themselves, and are left out." if found.skipped else ""
    logprobs = (
        f"differ by {found.distance:.2g}, and {found.tolerance:.2g} is allowed" if found.distance else "are equal"
    )
    return (
        f"{tensors if found.tensors else 'Tensors are not compared without a current plugin.'} "
        f"Logprobs {logprobs}; the old weights' differ by {found.effect:.2g}."
    )
