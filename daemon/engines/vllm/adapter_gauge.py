"""Limit the number of series of vLLM's gauge `lora_requests_info`, whose labels name the running adapters.

vLLM never drops a series, and each version of an adapter has a new name. Readers take the series that was set last.
"""

from __future__ import annotations

import functools
from typing import Any, Final

MAX_SERIES: Final = 64


def bound_series() -> None:
    """Have the API server drop the old series when there are many. Safe to call again."""
    from vllm.v1.metrics.loggers import PrometheusStatLogger

    original = PrometheusStatLogger.record

    @functools.wraps(original)
    def record(logger: Any, /, *args: Any, **kwargs: Any) -> Any:
        gauge = getattr(logger, "gauge_lora_info", None)
        if gauge is not None and len(getattr(gauge, "_metrics", ())) >= MAX_SERIES:
            gauge.clear()
        return original(logger, *args, **kwargs)

    if not hasattr(original, "__wrapped__"):
        PrometheusStatLogger.record = record
