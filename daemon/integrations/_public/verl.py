"""Register the `patchswarm` checkpoint engine with verl."""

from patchswarm.daemon.integrations.verl import PatchswarmCheckpointEngine

__all__ = ["PatchswarmCheckpointEngine"]
