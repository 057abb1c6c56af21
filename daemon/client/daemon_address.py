"""Find the local daemon. Commands, clients, hooks, engine plugins and the probe all follow this one rule.

The probe runs every few seconds, so this module imports no third-party package.
"""

from __future__ import annotations

import os
import tomllib
from pathlib import Path
from typing import Final

from ...storage import lookup
from .train_notes import train_home

SOCKET_NAME: Final = "patchswarm.sock"


def find_daemon(given: Path | str | None = None, *, home: Path | None = None, hint: str | None = None) -> Path | str:
    """Return the path of the daemon's Unix socket, or its URL as a string.

    The first of these that is set applies:

    1. `given`, which the user named.
    2. $PATCHSWARM_SOCKET.
    3. `hint`, which another process named. It may see the socket under another path than this one does.
    4. `local.socket` in the config.toml of `find_home(home)`, if that file can be read.
    5. `patchswarm.sock` in that home.
    """
    if named := given or os.environ.get("PATCHSWARM_SOCKET") or hint:
        return named if isinstance(named, str) and "://" in named else _expanded(named)
    root = find_home(home)
    try:
        config = tomllib.loads((root / "config.toml").read_text(encoding="utf-8-sig"))
        return root / _expanded(config["local"]["socket"])
    except (OSError, ValueError, KeyError, TypeError):
        return root / SOCKET_NAME


def find_home(given: Path | None = None) -> Path:
    """Return `given`, $PATCHSWARM_HOME or ~/.patchswarm. If no home is there, that of `patchswarm train` stands in.

    Raises BadInputError if several could.
    """
    root = given or _expanded(os.environ.get("PATCHSWARM_HOME") or "~/.patchswarm")
    try:
        is_home = any(lookup.exists(root / name) for name in ("format", "config.toml", SOCKET_NAME))
    except OSError:  # another user's
        return root
    return root if is_home else train_home(root) or root


def _expanded(path: Path | str) -> Path:
    return Path(os.path.expanduser(path))  # noqa: PTH111 -- Path.expanduser raises for a user that does not exist
