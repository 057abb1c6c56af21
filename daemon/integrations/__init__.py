"""Hooks for training frameworks, also importable as `patchswarm.integrations.*`."""
