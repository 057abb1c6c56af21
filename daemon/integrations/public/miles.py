"""Publish from miles, and wait for its weights on a rollout host."""

from patchswarm.daemon.integrations.miles import data_source, publish_from_shards, publish_weights, wait_for_weights

__all__ = ["data_source", "publish_from_shards", "publish_weights", "wait_for_weights"]
