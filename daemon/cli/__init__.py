"""The `patchswarm` command."""

from .app import main

__all__ = ["main"]
