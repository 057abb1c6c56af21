"""Publish from miles, which calls the same hooks as slime with `--update-weight-transfer-mode disk-delta`."""

from __future__ import annotations

import importlib
import logging
import sys
import traceback
from collections.abc import Callable, Mapping
from functools import partial, wraps
from typing import Any, Final

from ..trainer.metrics import TrainerMetrics
from ..trainer.sample_formats import LABELS, joined_labels
from .framework_http import engine_endpoints, protect_rollouts
from .releases import warn_if_untested
from .slime import publish_from_shards, publish_weights, wait_for_weights
from .slime_log import record_formats
from .slime_settings import check_known

__all__ = ["data_source", "publish_from_shards", "publish_weights", "wait_for_weights"]

_LOGGING: Final = "miles.ray.rollout.rollout_executor", "miles.ray.rollout.rollout_manager"
"""The module that logs a rollout, in later and in earlier releases."""


def data_source(args: Any, kind: Callable[[Any], Any] | None = None) -> Any:
    """Let rollouts wait out an outage of the router, and label their formats. Name it in `--data-source-path`.

    It returns `kind(args)`, or else miles's default source. miles calls this hook in its rollout process before the
    first request, whichever function generates.
    """
    warn_if_untested("miles")
    check_known("miles", args)
    for endpoint in engine_endpoints(args):
        endpoint.checked()
    for option in ("use_session_server", "use_miles_router"):  # no hook runs in these processes
        if getattr(args, option, False):
            message = "with --%s, rollouts neither wait out an outage of the router nor move to another router"
            logging.getLogger("patchswarm").warning(message, option.replace("_", "-"))
    if args.sglang_router_ip and args.sglang_router_port:
        importlib.import_module("miles.utils.http_utils").init_http_client(args)  # some releases do it only later
        protect_rollouts(args, "miles")
    _label_samples()
    return (kind or importlib.import_module("miles.rollout.data_source").RolloutDataSourceWithBuffer)(args)


class _Version(str):  # noqa: SLOT000 -- it takes an attribute
    """An entry of `weight_versions`, for releases that store only a string for each call."""


def _label_samples() -> None:
    """Give each sample a `weight_format` and a `device_kind`, and log the formats' shares with each rollout.

    The labels are kept on the entries of `weight_versions`, which miles clears for a retry and joins across turns.
    """
    sample: Any = getattr(sys.modules.get("miles.utils.types"), "Sample", None)
    if not hasattr(sample, "update_from_meta_info") or hasattr(sample, LABELS[0]):
        return
    update = sample.update_from_meta_info

    @wraps(update)
    def update_and_label(self: Any, args: Any, meta_info: Mapping[str, Any], *more: Any, **named: Any) -> Any:
        before = len(self.weight_versions)
        result, calls = update(self, args, meta_info, *more, **named), self.weight_versions
        if len(calls) > before and (origin := joined_labels([meta_info])):
            call: Any = _Version(calls[-1]) if isinstance(calls[-1], str) else calls[-1]
            call.origin, calls[-1] = origin, call
        return result

    sample.update_from_meta_info = update_and_label
    for key in LABELS:
        setattr(sample, key, _Label(key))
    # Ray pickles a class with `@ray.remote` by value, so its methods have other globals than their module.
    callers = (frame.f_globals for frame, _ in traceback.walk_stack(sys._getframe()))  # noqa: SLF001
    scope = next((each for each in callers if each.get("__name__") in _LOGGING), {})
    if log := scope.get("log_rollout_data"):
        scope["log_rollout_data"] = partial(_log_with_formats, log, TrainerMetrics())


class _Label:
    """Computes one label of a sample. Unlike a property, it gives way to a value that the user's code assigns."""

    def __init__(self, key: str) -> None:
        self._key = key

    def __get__(self, sample: Any, _kind: type) -> str | None:
        versions = getattr(sample, "weight_versions", ())
        calls = (each for each in versions if getattr(each, "spans", True))  # an abort may leave no token
        return joined_labels(getattr(call, "origin", {}) for call in calls).get(self._key)


def _log_with_formats(
    log: Callable[..., Any],
    metrics: TrainerMetrics,
    step: int,
    args: Any,
    samples: Any,
    extra: Any,
    *more: Any,
    **named: Any,
) -> Any:
    record_formats(metrics, (getattr(each, "weight_format", None) for each in samples), args)
    shares = metrics.collect()
    return log(step, args, samples, {**(extra or {}), **shares} if shares else extra, *more, **named)
