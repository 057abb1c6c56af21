"""Publish from one Ray worker of a trainer, whose driver has chosen the engine settings and logs the metrics."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from ...protocol.dtypes import TORCH
from ..ipc.engine_settings import Declaration
from ..ipc.schemas import PublishResult
from ..trainer.collective import from_all_ranks
from ..trainer.export.precision import HALVES, is_auto, main_dtype, tensors_in
from ..trainer.publisher import Publisher, declarer_of, metrics_of, patience_of
from ..trainer.retry import first_number
from .settings import formats_of, global_rank, publisher_for

Report = tuple[range, dict[str, float]]
"""The numbers of the latest finished publish, and the metrics since the last report."""


class RankPublisher:
    """A rank's publisher and its `options` for `publish_model`. `base` is the checkpoint that the job began with.

    Creating it is a collective call. The first rank that has a daemon measures, and warns of the hosts' settings.
    """

    def __init__(
        self, publisher: Publisher, base: Path | None, options: Mapping[str, Any], declaration: Declaration, opt_in: str
    ) -> None:
        self.publisher, self.options = publisher_for(publisher, awaits_copy=True), dict(options)
        declarer = declarer_of(publisher)
        declarer.declaration, declarer.opt_in = declaration, opt_in
        has_daemon = from_all_ranks(patience_of(publisher).expects_daemon())
        self._is_first = global_rank() == has_daemon.index(max(has_daemon))
        if self._is_first:
            metrics_of(publisher).watch()
        # The frameworks round their master weights once, to the engines' dtype.
        served = declaration.settings.dtype
        recipes = formats_of(publisher).values() or [options.get("quantize_like")]
        has_own_dtype = [bool(each) and not isinstance(each, int) for each in recipes]
        if served and is_auto(options.get("dtype", "auto")) and not all(has_own_dtype):
            stored = main_dtype(tensors_in(base)) or ""
            if stored in HALVES and TORCH[stored] != served:
                if declaration.binding and not any(has_own_dtype):
                    self.options["dtype"] = served
                elif self._is_first:
                    setting = "dtype, which applies to all formats" if any(has_own_dtype) else opt_in
                    message = "the weights are rounded to the base checkpoint's %s, although the engines use %s: set %s"
                    logging.getLogger("patchswarm").warning(message, TORCH[stored], served, setting)

    def report(self) -> Report:
        """Return what the driver needs after a publish. Only one rank has metrics."""
        return numbers_of(self.publisher.last), metrics_of(self.publisher).collect() if self._is_first else {}


def combined(reports: Sequence[Report]) -> Report:
    """Return the job's report, from those of all ranks."""
    return reports[0][0], next((metrics for _, metrics in reports if metrics), {})


def numbers_of(result: PublishResult | None) -> range:
    """Return each version that holds a publish's weights. After an outage there can be several; see `first_number`."""
    return range(first_number(result), result.version + 1) if result else range(0)
