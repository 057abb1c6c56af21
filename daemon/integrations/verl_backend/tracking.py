"""Add the `patchswarm/` metrics to what verl logs. Most of its trainers drop the result of `update_weights`."""

from __future__ import annotations

import functools
import importlib
from collections.abc import Callable, Mapping
from typing import Any, Final

from ...trainer.metrics import PREFIX, TrainerMetrics
from ...trainer.sample_formats import joined_labels
from ..patching import require, wrap

_STALENESS: Final = "training/off_policy/trajectory_staleness_worst/"
"""The prefix of verl's staleness metrics, which it computes from the oldest step reported for each trajectory."""
_REMEDY: Final = "set algorithm.rollout_correction.rollout_is=token, with rollout.calculate_log_probs=True"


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


@functools.cache
def record_formats() -> None:
    """Count the formats of each later batch of a `PPOTrainer`, once the actor has computed its logprobs."""
    wrap("verl", importlib.import_module("verl.trainer.ppo.v1").PPOTrainer, "_compute_old_log_prob", _recording)


def _recording(compute: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(compute)
    def compute_and_record(trainer: Any, batch: Any, *arguments: Any, **named: Any) -> Any:
        keys = [key for key, tag in zip(batch.keys, batch.tags, strict=True) if not tag.get("is_padding")]
        result, config = compute(trainer, batch, *arguments, **named), trainer.config
        # In bypass mode, verl copies the sampler's logprobs instead of computing the actor's.
        is_bypass = (config.algorithm.get("rollout_correction") or {}).get("bypass_mode")
        compares = config.actor_rollout_ref.rollout.calculate_log_probs and not is_bypass
        rows = ["rollout_log_probs", "old_log_probs", "response_mask"] if compares else []
        data = importlib.import_module("transfer_queue").kv_batch_get(
            keys=keys, partition_id=batch.partition_id, select_fields=["extra_fields", *rows]
        )
        fields = [getattr(each, "data", each) or {} for each in data.pop("extra_fields").tolist()]
        formats = [joined_labels(each.get("fleet_turns") or [each]).get("weight_format") for each in fields]
        unlogged().add_formats(formats)
        if rows:
            unlogged().add_logprobs(formats, *(data[name] for name in rows))
        warn_unless_corrected(unlogged(), config)
        return result

    return compute_and_record


def warn_unless_corrected(metrics: TrainerMetrics, config: Any) -> None:
    """Warn of mixed formats, unless the loss of the job with this configuration uses the sampler's logprobs."""
    correction = config.algorithm.get("rollout_correction") or {}
    is_on = any(correction.get(name) for name in ("rollout_is", "rollout_rs", "bypass_mode"))
    if not (is_on and config.actor_rollout_ref.rollout.calculate_log_probs):
        metrics.warn_if_mixed(_REMEDY)
