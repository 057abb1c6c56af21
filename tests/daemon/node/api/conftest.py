"""Fixtures that serve the HTTP API from an in-memory backend."""

from support.daemons.local_api import api, local_config, loop_factory

__all__ = ["api", "local_config", "loop_factory"]
