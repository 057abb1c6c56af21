"""Publish OpenRLHF's weight updates or saved policies, and let it generate on the fleet."""

from patchswarm.daemon.integrations.openrlhf import publish_saves, publish_updates, train_on_fleet

__all__ = ["publish_saves", "publish_updates", "train_on_fleet"]
