"""Reserve space for chunks and slots before a download starts."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

import structlog

from .....storage.errors import StorageError
from .....storage.slots.manager import StreamSlots
from .....storage.space import SetAside, Space

_log: Final = structlog.get_logger(__name__)


class Reservations:
    """Reserves space for all streams' downloads in the file system of `folder`, the chunk store.

    The slots share `space` if they are on the same file system. `slots(stream)` returns a stream's slots, or None.
    """

    def __init__(self, space: Space, folder: Path, slots: Callable[[str], StreamSlots | None]) -> None:
        self.space = space
        self._folder = folder
        self._slots = slots
        self._aside: dict[str, SetAside] = {}
        self.short: dict[str, str] = {}
        """The error message for each stream whose download does not fit."""

    def ask(self, stream: str, size_bytes: int, version_bytes: int) -> bool:
        """Reserve `size_bytes` for chunks, and the extra slot space for a version of `version_bytes`.

        This replaces the stream's previous reservation. Returns False, with nothing reserved, if it does not fit.
        """
        aside, slots = self._aside.get(stream), self._slots(stream)
        if aside is None:
            aside = self._aside[stream] = SetAside(self.space, self._folder, f"the download of {stream}")
        try:
            aside.keep(size_bytes)
            if slots is not None:
                slots.set_aside(version_bytes)
        except (StorageError, OSError) as error:
            aside.give_back()
            if stream not in self.short:  # log once, not on every retry
                _log.warning("download postponed: not enough free space", stream=stream, reason=str(error))
            self.short[stream] = str(error)
            return False
        self.short.pop(stream, None)
        return True
