"""Hooks for training frameworks: trl, verl, slime, miles, openrlhf and skyrl.

pyproject.toml installs this folder as `patchswarm.integrations`, where type checkers can see it. In a checkout that is
not installed, `daemon/compat/aliases.py` provides the same paths.
"""
