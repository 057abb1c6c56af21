"""Add the `patchswarm/` metrics to the logs of a transformers Trainer."""

from __future__ import annotations

import inspect
import json
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar

from ..trainer import collective
from ..trainer.metrics import PREFIX, TrainerMetrics
from ..trainer.publisher import Publisher, declarer_of, metrics_of
from .settings import global_rank

T = TypeVar("T")

_OWN_TIMES: Final = frozenset(f"{PREFIX}{name}_seconds" for name in ("blocked", "publish", "wait"))


class _Log:
    """Wraps a CallbackHandler's `on_log`. A callback's own would run after those of W&B and TensorBoard."""

    def __init__(self, on_log: Callable[..., Any], publisher: Publisher) -> None:
        self._on_log, self._publisher = on_log, publisher

    def __call__(self, args: Any, state: Any, control: Any, logs: dict[str, Any], **more: Any) -> Any:
        if "loss" in logs:  # a training step's, not an evaluation's or the summary
            metrics = metrics_of(self._publisher).collect()
            for each in (logs, *state.log_history[-1:]):
                each.update(metrics)
        return self._on_log(args, state, control, logs, **more)


def log_metrics_of(publisher: Publisher, handler: Any) -> None:
    """Make a Trainer's CallbackHandler log these metrics. Only its first publisher counts."""
    if not hasattr(handler, "on_log"):
        advice = "log publisher.metrics.collect() yourself"
        declarer_of(publisher).warn(f"the logs get no {PREFIX} metrics, as no CallbackHandler was found: {advice}")
    elif not isinstance(handler.on_log, _Log):
        metrics_of(publisher).watch()
        handler.on_log = _Log(handler.on_log, publisher)


def calling_handler() -> Any:
    """Return the CallbackHandler whose event is running, or None. transformers does not give it to a callback."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "call_event":
        frame = frame.f_back
    return None if frame is None else frame.f_locals.get("self")


def on_head(publisher: Publisher, step: Callable[[], T]) -> T:
    """Like `collective.on_head`, and also pass that rank's figures to rank 0, which logs but may have no daemon."""
    if collective.has_older_ranks():
        return collective.on_head(publisher, step)
    is_other = collective.world_size() > 1 and global_rank() != 0
    metrics = metrics_of(publisher)
    result, figures = collective.on_head(publisher, lambda: (step(), metrics.collect() if is_other else {}))
    if figures and not is_other:
        metrics.merge({name: value for name, value in figures.items() if name not in _OWN_TIMES})
    return result


def add_samples(publisher: Publisher, versions: list[int], current: int, formats: Sequence[str | None] = ()) -> bool:
    """Record every rank's samples on rank 0, or only its own beside older ranks. All ranks must call it.

    Return whether they may also call `merge_ranks`, because a sample names its format and all of them know formats.
    """
    own = [*versions, json.dumps(formats)]  # a rank of 0.5.0 skips a text among the versions
    parts: list[list[Any]] = [own] * (1 if collective.has_older_ranks() else collective.world_size())
    if len(parts) > 1:
        collective.distributed().all_gather_object(parts, own)
    texts = [each for part in parts for each in part if isinstance(each, str)]
    formats = [name for text in texts for name in json.loads(text)]
    if global_rank() == 0:
        metrics_of(publisher).add_samples([version for part in parts for version in part], current)
        metrics_of(publisher).add_formats(formats)
    return any(formats) and len(texts) == collective.world_size()


def merge_ranks(publisher: Publisher, own: TrainerMetrics) -> None:
    """Move each rank's values from `own` to the metrics of rank 0. All ranks must call it.

    A rank of 0.5.0 does not, so beside one only the values of rank 0 count.
    """
    collected = own.collect()
    for values in collective.from_all_ranks(collected) if collective.all_know_formats() else [collected]:
        if global_rank() == 0:
            metrics_of(publisher).merge(values)
