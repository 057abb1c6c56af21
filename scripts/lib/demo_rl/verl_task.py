"""The demo's reward, and the reports from verl's processes to the demo. verl imports this in each process."""

from __future__ import annotations

import asyncio
import functools
import json
import os
import string
import time
from typing import Any, Final

from patchswarm.daemon.integrations.verl_backend.backend import FleetReplica
from patchswarm.daemon.integrations.verl_backend.generator import Generator

from .reports import report

TURN_TOKENS: Final = 16
"""A random model rarely ends its answer, and would spend a whole trajectory's budget on the first turn."""
_HAS_OUTAGES: Final = "DEMO_RL_OUTAGES" in os.environ


def compute_score(solution_str: str, extra_info: dict[str, Any], **_: Any) -> float:
    """Reward answers that use many different letters."""
    reward = len(set(solution_str.lower()) & set(string.ascii_lowercase)) / 26
    labels = {name: extra_info[name] for name in ("weight_version", "weight_version_end", "gateway")}
    report("on_rollout", reward=reward, **labels)
    return reward


def _listed(value: Any) -> Any:
    return value.tolist() if hasattr(value, "tolist") else value


def _reporting_turns(generate: Any) -> Any:
    @functools.wraps(generate)
    async def wrapper(self: Any, session: str, prompt_ids: list[int], sampling: Any, **media: Any) -> Any:
        if _HAS_OUTAGES and session:
            await asyncio.to_thread(report, "on_requests", count=1)
        output = await generate(self, session, prompt_ids, {**sampling, "max_tokens": TURN_TOKENS}, **media)
        if session:
            experts = _listed(output["routed_experts"])
            turn = {name: _listed(each) for name, each in output["extra_fields"].items()}
            turn |= {"ids": prompt_ids + output["token_ids"], "experts": experts, "log_probs": output["log_probs"]}
            turn["images"] = len(media.get("image_data") or ())
            await asyncio.to_thread(report, "on_turn", session=session, turn=turn)
        return output

    return wrapper


def _reporting_updates(update: Any) -> Any:
    @functools.wraps(update)
    async def wrapper(self: Any, workers: list[Any], step: int) -> Any:
        if _HAS_OUTAGES:
            report("on_publish", step=step)
        stepped_s = time.monotonic()
        if metrics := await update(self, workers, step):
            report("on_update", step=step, stepped_s=stepped_s, metrics=metrics)
        return metrics

    return wrapper


Generator.generate = _reporting_turns(Generator.generate)  # type: ignore[method-assign]
FleetReplica.update = _reporting_updates(FleetReplica.update)  # type: ignore[method-assign]
# Each rank stands for a trainer node with its own daemon. With outages, `train` names the home.
if "RANK" in os.environ and not _HAS_OUTAGES:
    os.environ["PATCHSWARM_HOME"] = json.loads(os.environ["DEMO_RL_HOMES"])[int(os.environ["RANK"])]
