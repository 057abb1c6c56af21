"""Detect a home that a cleaner of temporary files has partly deleted, and move it aside."""

from __future__ import annotations

import contextlib
import os
import secrets
from typing import Final

import click

from ....storage import lookup
from ....storage.cleaners import is_temporary
from ...config.home import Home
from ...errors import InUseError

_NEEDED: Final = ("format", "config.toml", "keys/node.key", "keys/node.crt", "keys/ca.crt", "keys/membership")


def is_half_deleted(home: Home) -> bool:
    """Return whether a folder was a home, but lacks a file that the daemon needs to start. Raises OSError."""

    def has(name: str) -> bool:
        return lookup.exists(home.root / name)

    has_catalog, has_slots = has("catalog.sqlite") or has("catalog.signed"), has("slots/.patchswarm-home")
    signs = (has_catalog, has_slots, *map(has, ("format", "lock", "keys", "chunks", "slots", "serve")))
    if sum(signs) < 2 or not home.obstacles():
        return False
    return not all(map(has, _NEEDED)) or (has_slots and not has_catalog)


def set_aside(home: Home) -> None:
    """Rename a half-deleted home in a temporary folder, so that a token can make a new one. Nothing is deleted."""
    with contextlib.suppress(InUseError, OSError):  # the command goes on, and says what is wrong with the home
        is_movable = is_temporary(home.root) and not home.root.is_symlink() and os.access(home.root, os.W_OK)
        if is_movable and is_half_deleted(home) and not lookup.exists(home.keys / "publisher.key"):
            with home.lock():
                if is_half_deleted(home):  # another command may have been faster
                    aside = home.root.rename(f"{home.root}.damaged-{secrets.token_hex(3)}")
                    click.echo(f"warning: {home.root} has lost files; moved it to {aside} to join again", err=True)
