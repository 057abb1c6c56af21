"""Let SkyRL publish its policy and generate on the fleet."""

from patchswarm.daemon.integrations.skyrl import use_fleet

__all__ = ["use_fleet"]
