"""Publish from TRL or any transformers `Trainer`, and generate on the fleet."""

from patchswarm.daemon.integrations.trl import FleetRollout, PatchswarmCallback, RolloutError

__all__ = ["FleetRollout", "PatchswarmCallback", "RolloutError"]
