"""Add our metrics to the step log of slime or miles, which have no hook for that.

Rank 0 publishes, but a rank of the last pipeline stage logs. So rank 0 leaves the metrics in the job's key-value store
before a training step, and that rank finds them there afterwards. Ray has bound the actors' methods by the time that a
hook runs, so this wraps the functions that they call. A release that lacks those functions gets a warning instead.
"""

from __future__ import annotations

import contextlib
import json
import logging
import sys
from collections.abc import Callable, Iterable
from functools import cached_property, partial
from typing import Any, Final

from ..trainer.collective import distributed, world_size
from ..trainer.metrics import PREFIX, TrainerMetrics
from ..trainer.publisher import Publisher
from .settings import global_rank

_VERSIONS: Final = "patchswarm_versions"
_FORMATS: Final = "patchswarm_formats"
_KEY: Final = "patchswarm/metrics"
_UPDATE: Final = "update_weights"


class StepLog:
    """One rank's publisher, and its part in the log. Create it during the first update."""

    def __init__(self, make_publisher: Callable[[], Publisher]) -> None:
        self._make_publisher = make_publisher
        self.number: int | None = None
        self._values: dict[str, float] = {}
        self._formats: list[str | None] = []
        self._place = 0, 1
        """This rank's index among the data-parallel ranks, and their number."""
        self._publishing, self._waiting = contextlib.ExitStack(), contextlib.ExitStack()

    @classmethod
    def of(cls, framework: str, make_publisher: Callable[[], Publisher]) -> StepLog:
        """Return this process's log, which the framework's actor module keeps."""
        actor: Any = sys.modules.get(f"{framework}.backends.megatron_utils.actor")
        log: StepLog | None = getattr(actor, "patchswarm_log", None)
        if log is None:
            log = cls(make_publisher)
            if actor is not None:
                actor.patchswarm_log = log
                log._attach(actor)
        return log

    @cached_property
    def publisher(self) -> Publisher:
        """The run's publisher. A rank that only logs never makes one."""
        return self._make_publisher()

    def published(self, number: int | None) -> None:
        """Note the trainer's number for the new weights, which samples name.

        The rest of the update counts as waiting time.
        """
        self.number = number
        self._publishing.close()

    def _attach(self, actor: Any) -> None:
        if global_rank() == 0:
            self.publisher.metrics.watch()  # which also warns of the hosts' settings
        logs = actor if hasattr(actor, "log_perf_data") else getattr(actor, "train_metric_utils", actor)
        if not (hasattr(logs, "log_perf_data") and hasattr(logs, "log_rollout_data") and hasattr(actor, "Timer")):
            if global_rank() == 0:
                _warn_of_missing("log_perf_data, log_rollout_data or Timer", f"{PREFIX} metrics")
            return
        logs.log_rollout_data = partial(self._before_step, logs.log_rollout_data)
        logs.log_perf_data = partial(self._after_step, logs.log_perf_data)
        if run := getattr(sys.modules.get("wandb"), "run", None):
            run.define_metric(f"{PREFIX}*", step_metric="rollout/step")
        if hasattr(actor, "process_rollout_data"):
            actor.process_rollout_data = partial(self._on_batch, actor.process_rollout_data)
        if global_rank() == 0:
            timer = actor.Timer()
            timer.start = partial(_around_update, self._begin_update, timer.start)
            timer.end = partial(_around_update, self._waiting.close, timer.end)
            if _UPDATE in getattr(timer, "start_time", ()):
                self._begin_update()

    def _begin_update(self) -> None:
        self._waiting.enter_context(self.publisher.metrics.waiting())
        self._waiting.enter_context(self._publishing).enter_context(self.publisher.metrics.publishing())

    def _on_batch(self, process: Callable[..., Any], *given: Any, **named: Any) -> Any:
        for at, boxes in enumerate(given):
            if isinstance(boxes, list) and boxes:
                self._formats = getattr(boxes[0], _FORMATS, [])
                if self._formats:
                    self._place = named["dp_rank"] if "dp_rank" in named else given[at + 1], len(boxes)
                if global_rank() == 0:
                    self.publisher.metrics.add_samples(getattr(boxes[0], _VERSIONS, ()), self.number)
                    if self._formats:
                        record_formats(self.publisher.metrics, self._formats, given[0])
        return process(*given, **named)

    def _before_step(
        self, log: Callable[..., Any], rollout_id: int, args: Any, data: Any, *more: Any, **named: Any
    ) -> Any:
        if global_rank() == 0:
            self.publisher.metrics.add_samples(map(_oldest, data.get("weight_versions", ())), self.number)
            self._values = self.publisher.metrics.collect()
            if world_size() > 1:
                with contextlib.suppress(RuntimeError):
                    _store().set(_KEY, json.dumps([rollout_id, self._values]))
        # A user's conversion may turn a sample into any number of rows.
        if self._formats and not getattr(args, "custom_convert_samples_to_train_data_path", None):
            self._compare_logprobs(rollout_id, data)
        return log(rollout_id, args, data, *more, **named)

    def _compare_logprobs(self, rollout_id: int, data: Any) -> None:
        """Put this rank's logprob differences in the store. Only the last stage has logprobs, if slime computes any."""
        columns = [data.get(name) for name in ("rollout_log_probs", "log_probs", "loss_masks")]
        if all(columns) and len({tuple(map(len, each)) for each in columns}) == 1:  # context parallelism cuts them
            own = TrainerMetrics()
            own.add_logprobs([self._formats[at] for at in data["partition"]], *columns)
            with contextlib.suppress(RuntimeError):
                _store().set(f"{_KEY}/{self._place[0]}", json.dumps([rollout_id, own.collect()]))

    def _after_step(self, log: Callable[..., Any], rollout_id: int, *more: Any, **named: Any) -> Any:
        values, self._values = self._values, {}
        if global_rank() and world_size() > 1:
            values = _left(_KEY, rollout_id)
        if self._formats:
            total = TrainerMetrics()
            for place in range(self._place[1]):
                total.merge(_left(f"{_KEY}/{place}", rollout_id))
            values |= total.collect()
        if "extra_metrics" in named:
            named["extra_metrics"] = (named["extra_metrics"] or {}) | values
        return log(rollout_id, *more, **named)


def _left(key: str, rollout_id: int) -> dict[str, float]:
    """Return the values that a rank has left in the store for this step, if any."""
    with contextlib.suppress(RuntimeError):
        if _store().check([key]) and (left := json.loads(_store().get(key)))[0] == rollout_id:
            return dict(left[1])
    return {}


def record_formats(metrics: TrainerMetrics, formats: Iterable[str | None], args: Any) -> None:
    """Count a batch's formats, and warn of a mix unless the loss uses the sampler's logprobs."""
    metrics.add_formats(formats)
    if not any(getattr(args, name, False) for name in ("use_tis", "use_rollout_logprobs")):
        metrics.warn_if_mixed("pass --use-tis")


def send_sample_versions() -> None:
    """Have slime's rollout actor send its later batches with their samples' versions, as miles does by itself."""
    if (ray := sys.modules.get("ray")) and ray.is_initialized():
        with contextlib.suppress(RuntimeError):  # this process is no actor
            ray.get_runtime_context().current_actor.__ray_call__.remote(_label_batches)


def _label_batches(manager: Any) -> None:
    names = "_convert_samples_to_train_data", "_split_train_data_by_dp"
    if not all(hasattr(manager, name) for name in names):
        _warn_of_missing(" or ".join(names), f"{PREFIX}sample_lag metrics")
        return
    convert, split = (getattr(manager, name) for name in names)
    versions: list[int | None] = []
    formats: list[str | None] = []

    def note(samples: Any, *more: Any, **named: Any) -> Any:
        versions[:] = (_oldest(getattr(each, "weight_versions", ())) for each in samples)
        formats[:] = (getattr(each, "weight_format", None) for each in samples)
        return convert(samples, *more, **named)

    def label(*more: Any, **named: Any) -> Any:
        boxes = split(*more, **named)  # every rank gets all boxes, and opens its own
        with contextlib.suppress(AttributeError, LookupError, TypeError):
            setattr(boxes[0], _VERSIONS, versions.copy())
            if any(formats):
                setattr(boxes[0], _FORMATS, formats.copy())
        return boxes

    vars(manager).update(zip(names, (note, label), strict=True))


def _warn_of_missing(names: str, lost: str) -> None:
    logging.getLogger("patchswarm").warning(
        "this release of the framework has no %s, so its log gets no %s", names, lost
    )


def _around_update(ours: Callable[[], None], theirs: Callable[..., Any], name: str, *more: Any, **named: Any) -> Any:
    if name == _UPDATE:
        ours()
    return theirs(name, *more, **named)


def _oldest(versions: Iterable[Any]) -> int | None:
    """Return the lowest number in a sample's `weight_versions`: a text for each call, or a list of spans."""
    spans = (span for call in versions for span in (call if isinstance(call, list) else [call]))
    texts = (str(span.get("version") if isinstance(span, dict) else span) for span in spans)
    return min((int(text) for text in texts if text.isdecimal()), default=None)


def _store() -> Any:
    return distributed().distributed_c10d._get_default_store()  # noqa: SLF001
