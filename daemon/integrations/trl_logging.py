"""Add the `patchswarm/` metrics to the logs of a transformers Trainer."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any, Final, TypeVar

from ..trainer import collective
from ..trainer.metrics import PREFIX
from ..trainer.publisher import Publisher
from .settings import global_rank

T = TypeVar("T")

_OWN_TIMES: Final = frozenset(f"{PREFIX}{name}_seconds" for name in ("blocked", "publish", "wait"))


class _Log:
    """Wraps a CallbackHandler's `on_log`. A callback's own would run after those of W&B and TensorBoard."""

    def __init__(self, on_log: Callable[..., Any], publisher: Publisher) -> None:
        self._on_log, self._publisher = on_log, publisher

    def __call__(self, args: Any, state: Any, control: Any, logs: dict[str, Any], **more: Any) -> Any:
        if "loss" in logs:  # a training step's, not an evaluation's or the summary
            metrics = self._publisher.metrics.collect()
            for each in (logs, *state.log_history[-1:]):
                each.update(metrics)
        return self._on_log(args, state, control, logs, **more)


def log_metrics_of(publisher: Publisher) -> None:
    """Make the Trainer whose callback event is running log these metrics. Only its first publisher counts.

    transformers gives a callback neither the trainer nor its CallbackHandler, so that is taken from the call stack.
    """
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_qualname != "CallbackHandler.call_event":
        frame = frame.f_back
    if frame is not None and not isinstance((handler := frame.f_locals["self"]).on_log, _Log):
        publisher.metrics.watch()
        handler.on_log = _Log(handler.on_log, publisher)


def on_head(publisher: Publisher, step: Callable[[], T]) -> T:
    """Do as `collective.on_head`, and pass that rank's figures to rank 0, which logs but may have no daemon."""
    is_other = collective.world_size() > 1 and global_rank() != 0
    result, figures = collective.on_head(publisher, lambda: (step(), publisher.metrics.collect() if is_other else {}))
    if figures and not is_other:
        publisher.metrics.merge({name: value for name, value in figures.items() if name not in _OWN_TIMES})
    return result


def add_samples(publisher: Publisher, versions: list[int], current: int) -> None:
    """Record every rank's samples on rank 0. All ranks must call it."""
    parts = [versions] * collective.world_size()
    if len(parts) > 1:
        collective.distributed().all_gather_object(parts, versions)
    if global_rank() == 0:
        publisher.metrics.add_samples([version for part in parts for version in part], current)
