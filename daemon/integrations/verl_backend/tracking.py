"""Add the `patchswarm/` metrics to what verl logs. Most of its trainers drop the result of `update_weights`."""

from __future__ import annotations

import functools
import importlib
from collections.abc import Mapping
from typing import Any, Final

from ...trainer.metrics import PREFIX, TrainerMetrics
from ..patching import require

_STALENESS: Final = "training/off_policy/trajectory_staleness_worst/"
"""verl computes this for each training batch, from the oldest step that we report for each trajectory."""


@functools.cache
def unlogged() -> TrainerMetrics:
    """Return the metrics that this process's next `Tracking.log` adds. The first call wraps that method."""
    tracking, pending = importlib.import_module("verl.utils.tracking").Tracking, TrainerMetrics()
    require("verl", (tracking, "log"))
    log = tracking.log

    @functools.wraps(log)
    def log_with_fleet(self: Any, data: Mapping[str, Any], *arguments: Any, **named: Any) -> Any:
        data = {**data, **pending.collect()}
        if f"{_STALENESS}max" in data and any(name.startswith(PREFIX) for name in data):
            data |= {f"{PREFIX}sample_lag_{each}": float(data[_STALENESS + each]) for each in ("mean", "max")}
        return log(self, data, *arguments, **named)

    tracking.log = log_with_fleet
    return pending
