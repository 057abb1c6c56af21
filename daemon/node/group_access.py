"""Prepare the files that engines and trainers need when they run as other users in the daemon's group."""

from __future__ import annotations

import os
import stat
from pathlib import Path
from typing import Final

import structlog

from ..config.home import Home
from ..config.schema import Config

_log: Final = structlog.get_logger(__name__)


def grant_group_access(home: Home, config: Config) -> None:
    """Let the group read config.toml and, if it may publish, write to the staging directory.

    Does nothing unless the group can already reach the socket. Failures are logged: the daemon works without this.
    """
    local = config.local
    try:
        if os.geteuid() == 0 and home.root.stat().st_uid != 0:
            _log.warning("running as root in another user's home: its owner will not be able to write new files")
        if not local.mode_bits & stat.S_IWGRP or not local.socket.parent.stat().st_mode & stat.S_IXGRP:
            return
        if "publish" in local.socket_rights:
            staging = config.storage.slot_dir / ".staging"
            staging.mkdir(parents=True, exist_ok=True)
            _add_mode(staging, stat.S_IRWXG)
            _add_mode(staging, stat.S_ISGID)
        _add_mode(home.config, stat.S_IRGRP)
    except OSError as error:
        _log.warning("could not give the daemon's group access", path=str(error.filename), reason=error.strerror)


def _add_mode(path: Path, bits: int) -> None:
    mode = stat.S_IMODE(path.stat().st_mode)
    if mode & bits != bits:
        path.chmod(mode | bits)
