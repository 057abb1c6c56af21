"""Publish OpenRLHF's weight updates or saved policies."""

from patchswarm.daemon.integrations.openrlhf import publish_saves, publish_updates

__all__ = ["publish_saves", "publish_updates"]
