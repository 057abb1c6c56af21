"""Run TRL's `GRPOTrainer` on the fleet. Using the name imports TRL."""

import importlib
from typing import TYPE_CHECKING, Any

from patchswarm.daemon.integrations.releases import warn_if_untested

if TYPE_CHECKING:
    from patchswarm.daemon.integrations.trl_grpo import FleetGRPOTrainer

__all__ = ["FleetGRPOTrainer"]


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    warn_if_untested("trl")  # before an import that such a release may break
    return getattr(importlib.import_module("patchswarm.daemon.integrations.trl_grpo"), name)
