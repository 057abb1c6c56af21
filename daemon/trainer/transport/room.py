"""Ask the daemon for room on its disk before a version is staged there."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from ....storage.staging_root import size_of
from ...client.client import Client
from ...ipc.errors import LocalError
from ...ipc.messages import NO_JOB, MakeRoom
from .channel import Channel


def make_room(client: Client, stream: str, folder: Path) -> None:
    """Ask the daemon to free data that it can recreate, before a version's weights are written to `folder`.

    If it cannot be asked, the writes show whether there is room.
    """
    folder = folder.parent if folder.name.startswith("rank-") else folder
    with contextlib.suppress(LocalError, OSError), Channel(client.socket, stream, None, job=NO_JOB) as channel:
        if channel.welcome.can_make_room:
            channel.call(MakeRoom(os.fsencode(folder.absolute()), size_of(folder)), MakeRoom)
