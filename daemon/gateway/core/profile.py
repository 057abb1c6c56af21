"""Track the capabilities of an engine's workers, and decide from them how a version is loaded."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Final, Literal

from ...engines import proof
from ...engines.plugin_protocol import LayoutInfo, Reply, Stage
from ..drivers.base import EngineAnswerError, Load

UpdateMode = Literal["auto", "delta", "full"]

NO_VERSION: Final = "the engine holds no known version"
CHECK_REASON: Final = "the delta check compares this update with a full reload"
_MAX_DELTA_SHARE: Final = 0.25
_SMALL_DELTA_BYTES: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class LoadPlan:
    """How a version is loaded, and why."""

    method: Literal["delta", "full", "adapter"]
    reason: str = ""
    reload: bool = False
    """The delta also reloads repacked tensors."""
    keep_cache: bool = False
    """Running requests can keep their KV cache."""
    check: bool = False
    """The delta is followed by a reload, and the workers compare the two results."""
    relative: bool = False
    """The delta has differences instead of values, and its result was verified against the signed sums."""
    sample: float = 0.0
    """The share of the model that the check reloads, or 0 if it takes no sample."""

    @property
    def files_reason(self) -> str:
        """Why the load needs the version's files, or ""."""
        if self.check and not self.sample:
            return CHECK_REASON
        return self.reason if self.method == "full" or (self.reload and not self.relative) else ""


def delta_plan(staged: Sequence[Reply], *, check: bool, relative: bool, sample: float) -> LoadPlan:
    """Return the plan for a delta that the workers have staged."""
    plan = LoadPlan("delta", "the engine has the plugin", check=check, relative=relative, sample=sample)
    if repacked := max(reply.repacked for reply in staged):
        return replace(plan, reason=f"{repacked} tensors that the engine repacks are reloaded", reload=True)
    return replace(plan, keep_cache=not check and all(reply.text_only for reply in staged))


@dataclass(eq=False)
class EngineProfile:
    """One engine's known capabilities. Its loader reports the outcome of each call."""

    mode: UpdateMode = "auto"
    delta_check: bool = True
    full_check: bool = False
    plugin_problem: str = "the engine has not been checked yet"
    may_skip_files: bool = False
    """Whether the last update was a delta that reloaded nothing, so that the next may need no files at all."""
    took_values: bool = False
    """Whether the last delta was absolute, which ends a verification pass against the signed sums."""
    sliced: bool = True
    """Whether calibration runs while the engine serves. False after a late failure, so the next ends in the pause."""
    layout: LayoutInfo | None = None
    """How the workers hold the loaded version, if they report that."""
    layout_due: bool = False
    _replies: Sequence[Reply] = ()
    _unproven: str = NO_VERSION
    """Why the signed sums cannot verify the weights, regardless of the workers' replies, or ""."""
    _sample_failed: bool = False
    """Whether a sample's reload has failed. The engine may have died before it could save that result itself."""

    @property
    def calibrating(self) -> bool:
        """Whether the workers have yet to finish comparing the engine with the version that it has loaded."""
        return not self.plugin_problem and any(reply.pending for reply in self._replies)

    @property
    def delta_problem(self) -> str:
        """Why the engine takes no deltas, or ""."""
        return "--update full" if self.mode == "full" else self.plugin_problem

    @property
    def relative_problem(self) -> str:
        """Why the engine cannot take relative deltas or be compared with the signed sums now, or ""."""
        too_old = "the engine's plugin is too old for relative deltas"
        own = next((each.relative_problem or too_old for each in self._replies if not each.relative), "")
        return (
            self.delta_problem or self._unproven or ("the workers are still calibrating" if self.calibrating else own)
        )

    def why_full(self, load: Load) -> str:
        """Return why no delta is tried, or ""."""
        problem = self.relative_problem if load.relative and not load.path else self.delta_problem
        return problem or ("" if load.before else NO_VERSION)

    def max_delta_bytes(self, size_bytes: int) -> int | None:
        """Return the size above which a delta costs more than the reload of a checkpoint, unless deltas are forced."""
        return None if self.mode == "delta" else max(_SMALL_DELTA_BYTES, int(size_bytes * _MAX_DELTA_SHARE))

    def may_sample(self, staged: Stage) -> bool:
        """Return whether the check of a delta may reload only some layers."""
        return bool(staged.relative or staged.path) and not (self.full_check or self._sample_failed)

    def reloaded_share(self, plan: LoadPlan) -> float:
        """Return how much of the model a plan reloads at most. Half is a guess, for a plugin that does not say."""
        if plan.method == "full" or (plan.check and not plan.sample):
            return 1.0
        repacked = 1 - self.layout.patched_bytes / max(self.layout.total_bytes, 1) if self.layout else 0.5
        return min(plan.reload * repacked + plan.sample, 1.0)

    def probed(self, plugin_problem: str) -> None:
        """Record why the plugin of an engine that may have restarted cannot be used, or ""."""
        self.plugin_problem, self.may_skip_files = plugin_problem, False
        self.laid_out(None)

    def laid_out(self, layout: LayoutInfo | None, *, is_due: bool = False) -> None:
        """Record the workers' layout, and whether they have to be asked again."""
        self.layout, self.layout_due = layout, is_due

    def note(self, replies: Sequence[Reply]) -> None:
        """Record the replies to a load, a commit or `Describe`."""
        self._replies, self._unproven = replies, ""
        self.layout_due |= any(reply.calibrated for reply in replies)

    @contextmanager
    def reloading(self) -> Iterator[None]:
        """Record the block's full reload of the model."""
        self.may_skip_files = False
        yield
        self.sliced = True

    @contextmanager
    def committing(self, plan: LoadPlan) -> Iterator[None]:
        """Record the block's commit of a delta. It counts as failed unless the block ends normally."""
        had_failed, self._sample_failed = self._sample_failed, self._sample_failed or bool(plan.sample)
        yield
        self._sample_failed, self.took_values = had_failed, not plan.relative
        self.may_skip_files = not plan.reload and all(reply.compares or reply.pending for reply in self._replies)

    @contextmanager
    def finishing(self) -> Iterator[None]:
        """Record the rest of a calibration, which counts as failed unless the block ends normally."""
        self.sliced = False
        yield
        self.sliced = True

    def prove(self, replies: list[Reply]) -> list[str]:
        """Return the tensors that differ from the signed sums.

        Raises EngineAnswerError if the replies do not cover the whole model.
        """
        verdict = proof.combine(replies)
        if mismatched := [name for reply in replies for name in reply.mismatched] or verdict.mismatched:
            self._unproven = NO_VERSION
        elif len(replies) != len(self._replies):  # a missing pipeline stage or replica leaves no gap in any tensor
            raise EngineAnswerError(f"{len(replies)} workers replied instead of {len(self._replies)}")
        elif verdict.uncovered:
            self._unproven = f"the ranks' parts of {verdict.uncovered[0]!r} do not add up to the whole tensor"
            raise EngineAnswerError(self._unproven)
        return mismatched
