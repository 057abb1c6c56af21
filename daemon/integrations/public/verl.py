"""Register the `patchswarm` rollout backend and checkpoint engine with verl."""

from patchswarm.daemon.integrations.verl import PatchswarmCheckpointEngine

__all__ = ["PatchswarmCheckpointEngine"]
