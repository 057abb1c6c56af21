"""Run TRL's `AsyncGRPOTrainer` on the fleet. Using either name imports TRL."""

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from patchswarm.daemon.integrations.trl_async import FleetAsyncGRPOTrainer, FleetRolloutLoop

__all__ = ["FleetAsyncGRPOTrainer", "FleetRolloutLoop"]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module("patchswarm.daemon.integrations.trl_async"), name)
