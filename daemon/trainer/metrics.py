"""Compute the `patchswarm/` metrics of a trainer. docs/reference/metrics.md defines each one."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Any, Final

from ..errors import BadInputError
from ..ipc.fleet import FleetStatus
from ..ipc.schemas import PublishResult
from . import collective
from .fleet_monitor import FleetMonitor
from .retry import first_number
from .sample_formats import FormatTally, differences

PREFIX: Final = "patchswarm/"
_TIMES: Final = ("publish_seconds", "wait_seconds")
"""The timed metrics. Time that belongs to both counts only towards the first."""
_PATCH: Final = ("patch_bytes", "changed_fraction")


class TrainerMetrics:
    """Collects metrics on the trainer's cost of publishing and on the fleet's lag. Thread-safe.

    `Publisher.metrics` records that publisher's calls. A process that only samples or logs makes its own with
    `TrainerMetrics()`. No method is a collective call or fails in an outage. A pickled copy starts empty.
    """

    def __init__(self, fleet: Callable[[], FleetStatus] | None = None) -> None:
        self._fleet = fleet
        self._monitor = None if fleet is None else FleetMonitor(fleet)
        self._is_timed = False
        if self._monitor:
            weakref.finalize(self, self._monitor.stop)
        self._lock = threading.RLock()
        self._values: dict[str, float] = {}
        self._seconds: dict[str, float] = {}
        self._formats, self._has_warned = FormatTally(), False
        self._depths = dict.fromkeys(_TIMES, 0)
        self._counted_s = self._began_s = time.monotonic()

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._fleet,)

    def watch(self) -> None:
        """Time how long later versions take to be served, as the first `collect` also does. Call it on one rank."""
        self._is_timed = True

    def publishing(self) -> AbstractContextManager[None]:
        """Count a block as time spent publishing, such as a conversion. Blocks that overlap count once."""
        return self._blocked("publish_seconds")

    def waiting(self) -> AbstractContextManager[None]:
        """Count a block as time spent waiting for the fleet. Blocks that overlap count once."""
        return self._blocked("wait_seconds")

    def add_samples(self, versions: Iterable[int | str | None], current: int | None) -> None:
        """Record the lag of samples that the trainer learns from while it has the weights of version `current`.

        `versions` has the oldest version of each sample, its `weight_version_start`. Unknown ones are skipped.
        """
        if current is None:
            return
        lags = []
        for version in versions:
            with contextlib.suppress(ValueError):  # such as an engine's "default"
                if version is not None:
                    lags.append(max(current - int(version), 0))
        if lags:
            self._add_lags(len(lags), sum(lags) / len(lags), max(lags))

    def add_formats(self, formats: Iterable[str | None]) -> None:
        """Record the `weight_format` of each sample that the trainer learns from, or None if it has none.

        Join the names with "+" for a sample whose parts came from several formats.
        """
        with self._lock:
            for name in formats:
                self._formats.add(name, 1)

    def add_logprobs(self, formats: Sequence[str | None], sampler: Any, trainer: Any, mask: Any = None) -> None:
        """Record how far the sampler's logprobs are from the trainer's, for samples of these formats.

        The other arguments have a row for each sample, and equal shapes. They are tensors on any device, arrays or
        lists, and rows may differ in length. A token counts unless `mask` is 0 or a logprob is not finite.
        Raises BadInputError.
        """
        if not any(formats):  # a stream without formats must not cost a copy from the device
            return
        if len(rows := differences(sampler, trainer, mask)) != len(formats):
            raise BadInputError(f"{len(formats)} formats are given for {len(rows)} rows of logprobs")
        with self._lock:
            for name, row in zip(formats, rows, strict=True):
                self._formats.add(name, 0, *row)

    def warn_if_mixed(self, remedy: str) -> None:
        """Log a warning once if several formats have been recorded.

        Call this if the loss has no off-policy correction.
        """
        with self._lock:
            if self._has_warned or not self._formats.is_mixed:
                return
            self._has_warned = True
        logging.getLogger("patchswarm").warning(
            "this run trains on samples from several formats, but its loss does not correct for their distance from "
            "the trainer's policy, so training may collapse: %s",
            remedy,
        )

    def merge(self, collected: Mapping[str, float] | None) -> None:
        """Add what `collect` returned in another process. Times add up, so pass the result of one rank only."""
        values = {key.removeprefix(PREFIX): each for key, each in (collected or {}).items() if key.startswith(PREFIX)}
        with self._lock:
            for name in values.keys() & _TIMES:
                self._seconds[name] = self._seconds.get(name, 0.0) + values.pop(name)
            if "samples" in values:
                self._add_lags(values.pop("samples"), values.pop("sample_lag_mean"), values.pop("sample_lag_max"))
            self._update(self._formats.merge(values))

    def collect(self) -> dict[str, float]:
        """Return the metrics since the last call, without those that are unknown. It waits for 0.25 s at most."""
        self.watch()
        fleet = self._monitor.collect() if self._monitor else {}
        with self._lock:
            self._count_time()
            values = self._values | fleet | self._seconds | self._formats.collect()
            if self._seconds:
                values["blocked_seconds"] = sum(self._seconds.values())
            self._values, self._seconds = {}, dict.fromkeys(self._seconds, 0.0)
        return {PREFIX + name: float(value) for name, value in values.items()}

    def recorder(self, *, base: bool = False) -> Callable[[PublishResult], None]:
        """Inside `publishing`, return the function that records this publish's result, on any thread."""
        began_s = self._began_s

        def record(result: PublishResult) -> None:
            values: dict[str, float] = {"version": result.version, "first_version": first_number(result)}
            if (result.seconds or result.patch_bytes) and not base:  # an outage can lose a result's statistics
                values |= {name: getattr(result, name) for name in _PATCH}
            self._update(values)
            is_first = collective.world_size() == 1 or collective.distributed().get_rank() == 0
            if self._monitor and (is_first or self._is_timed):  # a hook times on another rank if rank 0 has no daemon
                self._monitor.watch()
                if self._is_timed:
                    self._monitor.expect((result.epoch, result.version), began_s)

        return record

    def _update(self, values: Mapping[str, float]) -> None:
        with self._lock:
            if "version" in values:
                self._values = {name: each for name, each in self._values.items() if name not in _PATCH}
            self._values.update(values)

    def _add_lags(self, count: float, mean: float, largest: float) -> None:
        with self._lock:
            values, before = self._values, self._values.get("samples", 0)
            values["samples"] = before + count
            values["sample_lag_mean"] = (values.get("sample_lag_mean", 0) * before + mean * count) / (before + count)
            values["sample_lag_max"] = max(values.get("sample_lag_max", 0), largest)

    @contextlib.contextmanager
    def _blocked(self, name: str) -> Iterator[None]:
        with self._lock:
            self._count_time()
            if name == "publish_seconds" and not self._depths[name]:
                self._began_s = self._counted_s
            self._depths[name] += 1
        try:
            yield
        finally:
            with self._lock:
                self._count_time()
                self._depths[name] -= 1
            if name == "wait_seconds" and self._monitor:
                self._monitor.hurry()

    def _count_time(self) -> None:
        now_s = time.monotonic()
        if name := next((name for name, depth in self._depths.items() if depth), None):
            self._seconds[name] = self._seconds.get(name, 0.0) + now_s - self._counted_s
        self._counted_s = now_s
