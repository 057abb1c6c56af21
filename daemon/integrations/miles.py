"""Publish from miles, which calls the same hooks as slime with `--update-weight-transfer-mode disk-delta`."""

from __future__ import annotations

from .slime import publish_from_shards, publish_weights, wait_for_weights

__all__ = ["publish_from_shards", "publish_weights", "wait_for_weights"]
