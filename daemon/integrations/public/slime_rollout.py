"""Continue slime's samples on another host."""

from patchswarm.daemon.integrations.slime_rollout import generate

__all__ = ["generate"]
