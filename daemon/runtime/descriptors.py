"""Raise the limit on open files. Shells and systemd default to a soft limit of 1024, for the sake of `select`."""

from __future__ import annotations

import resource
from contextlib import suppress
from typing import Final

MAX_OPEN_FILES: Final = 1 << 20


def raise_open_file_limit() -> int:
    """Raise the soft limit as far as the hard limit allows, and return it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):  # a sandbox may refuse, and the daemon works within the old limit
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, MAX_OPEN_FILES)), hard))
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]
