"""Let verl's checks of score centering accept the fleet. They ask for `rollout.name=vllm`.

verl makes the first check before it imports `external_lib`, so it loads this module through an entry point. That
happens in every process of every verl job, so importing it is cheap and changes nothing for another rollout.
"""

from __future__ import annotations

import copy
import functools
import importlib
import sys
from collections.abc import Callable
from typing import Any, Final

from ..patching import replaced, wrap

BACKEND: Final = "patchswarm"
_CHECK: Final = "_validate_score_centering_config"


def _checking_as_vllm(check: Callable[[Any], None]) -> Callable[[Any], None]:
    @functools.wraps(check)
    def check_config(config: Any) -> None:
        if config.actor_rollout_ref.rollout.get("name") == BACKEND:
            config = copy.deepcopy(config)
            config.actor_rollout_ref.rollout.name = "vllm"
        check(config)

    return check_config


def _creating_as_vllm(post_init: Callable[[Any], None]) -> Callable[[Any], None]:
    @functools.wraps(post_init)
    def check_rollout(rollout: Any) -> None:
        asks = rollout.name == BACKEND and rollout.get("topk_log_probs")
        with replaced(rollout, "name", "vllm" if asks else rollout.name):
            post_init(rollout)

    return check_rollout


@functools.cache
def accept_top_logprobs() -> None:
    """Let a RolloutConfig of the fleet have `topk_log_probs`. Raises BadInputError."""
    wrap("verl", importlib.import_module("verl.workers.config").RolloutConfig, "__post_init__", _creating_as_vllm)


# verl 0.9 has no such check. If a later release renames it, verl itself refuses score centering at the start.
if "verl" in sys.modules and hasattr(_checks := importlib.import_module("verl.utils.config"), _CHECK):
    wrap("verl", _checks, _CHECK, _checking_as_vllm)
