"""Notice when another process writes to a slot while the daemon is updating it.

Timestamps cannot tell whose write it was. inotify can: it reports `write` and `truncate`, and the daemon patches
through mappings, which it does not report.
"""

from __future__ import annotations

import ctypes
import os
import struct
import weakref
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

_LIBC: Final = ctypes.CDLL(None)
_EVENT: Final = struct.Struct("iIII")  # inotify(7): watch, mask, cookie, length of the name
_IN_MODIFY: Final = 0x2
_IN_Q_OVERFLOW: Final = 0x4000


class WriteWatch:
    """Watches one slot at a time. If the user's inotify limits are exhausted, it notices nothing."""

    def __init__(self) -> None:
        self._fd = -1
        self._watches: list[int] = []

    def start(self, folders: Iterable[Path]) -> None:
        """Watch the files in `folders` from now on."""
        self.stop()
        if self._fd < 0:  # kept from step to step, because closing it blocks for milliseconds
            self._fd = _LIBC.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
            if self._fd < 0:
                return
            weakref.finalize(self, os.close, self._fd)
        self._watches = [_LIBC.inotify_add_watch(self._fd, os.fsencode(each), _IN_MODIFY) for each in folders]

    def stop(self) -> bool:
        """Stop watching. Returns whether a checkpoint file was written since `start`."""
        while self._watches:
            _LIBC.inotify_rm_watch(self._fd, self._watches.pop())
        written = False
        with suppress(BlockingIOError):
            while self._fd >= 0:
                events, at = os.read(self._fd, 1 << 16), 0
                while at < len(events):
                    _, mask, _, length = _EVENT.unpack_from(events, at)
                    at += _EVENT.size + length
                    ours = events[at - length : at].startswith(b".patchswarm")
                    written |= bool(mask & (_IN_MODIFY | _IN_Q_OVERFLOW)) and not ours
        return written
