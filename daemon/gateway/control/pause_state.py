"""Share whether a trainer has paused the fleet, as one record that routers and gateways pass on and keep.

A router issues a record for each pause or resume call, and signs it. It then sends the record with every request and
health check, and gateways report theirs in the answer to /health. Everybody keeps the newest. Only a router with the
right to control generation can sign one, so a member that passes a record on cannot forge one.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from pathlib import Path
from typing import Final

import msgspec
import structlog

from ....protocol.ids import digest
from ....protocol.wire.control import PauseMode, PauseState

_log: Final = structlog.get_logger(__name__)

PAUSE_HEADER: Final = "X-Patchswarm-Pause"
"""The sender's record. A gateway that has none yet reports NO_RECORD."""
PAUSE_CALL_HEADER: Final = "X-Patchswarm-Pause-Call"
"""The record that a pause or resume call stands for."""
NO_RECORD: Final = "none"
_SAVE_S: Final = 0.5


def now_ms() -> int:
    """Return the wall clock, which records use because they outlive processes."""
    return time.time_ns() // 1_000_000


def left_s(state: PauseState, timeout_s: float) -> float:
    """Return how long a pause record remains valid."""
    return timeout_s - max(0, now_ms() - state.renewed_ms) / 1000


class Saved(msgspec.Struct, frozen=True):
    """The pause state that a process restores after a restart."""

    record: str = ""
    mode: PauseMode = ""
    """A gateway's own pause mode. Calls that carry no record also change it."""
    expires_ms: int = 0
    direct_ms: int = 0
    """The time of the last call that carried no pause record. An older record does not undo it."""


class PauseFile:
    """Keeps the state beside the daemon's socket. If that fails, a new process learns it from the others."""

    def __init__(self, socket: Path | None, owner: str) -> None:
        self._path = socket.with_name(f"pause-{digest(owner.encode()).hex()[:16]}.json") if socket else None
        self._has_warned = self._is_due = False
        self._latest = Saved()
        self._writing = threading.Lock()
        self._saving: asyncio.Future[None] | None = None

    def read(self) -> Saved:
        """Return the saved state, or an empty one if there is none or it has expired."""
        if self._path is not None:
            with contextlib.suppress(OSError, ValueError, msgspec.DecodeError):
                if (saved := msgspec.json.decode(self._path.read_bytes(), type=Saved)).expires_ms > now_ms():
                    return saved
                self._path.unlink()
        return Saved()

    def write(self, record: str, mode: PauseMode, for_s: float, direct_ms: int = 0) -> None:
        """Replace the saved state in a thread, so that no request waits for the disk."""
        self._latest = Saved(record, mode, now_ms() + round(min(for_s, 1e9) * 1000), direct_ms)
        if self._path is not None and not self._is_due:
            self._is_due = True
            self._saving = asyncio.get_running_loop().run_in_executor(None, self._write, self._path)

    async def until_saved(self) -> None:
        """Wait until the last state would survive a kill, unless the disk is slow."""
        if self._saving:
            await asyncio.wait([self._saving], timeout=_SAVE_S)

    def _write(self, path: Path) -> None:
        with self._writing:
            self._is_due = False
            try:
                temporary = path.with_suffix(".new")
                temporary.write_bytes(msgspec.json.encode(self._latest))
                temporary.replace(path)
            except OSError as error:
                if not self._has_warned:
                    _log.warning("the trainer's pause is not saved for a restart", reason=str(error))
                self._has_warned = True
                with contextlib.suppress(OSError):  # an older state must not come back
                    path.unlink()
