"""Reserve disk space before a download or rebuild, so that two of them never count on the same free bytes."""

from __future__ import annotations

import sys
import threading
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from .errors import NoSpaceError
from .files import Files

JOURNAL_SHARE: Final = 0.1
"""The room beside a copy that is updated in place, in model sizes, for its undo journal and for deltas."""

CHUNKS_SHARE: Final = 1.25
"""The room for a snapshot, which may be as large as the model, and for the incremental patches after it."""

DISK_SHARE: Final = 1 + JOURNAL_SHARE + CHUNKS_SHARE
"""The disk space that one stream needs in a home, in model sizes."""

SLACK_SHARE: Final = 0.05
"""The least room for incremental patches that makes a snapshot worth keeping, in model sizes."""


class Reservation:
    """Bytes set aside on one file system, until closed. `spend` gives back what has been written. Thread-safe."""

    def __init__(self, space: Space, device: int, size_bytes: int) -> None:
        self._space = space
        self._device = device
        self._left_bytes = size_bytes
        self._lock = threading.Lock()

    def spend(self, size_bytes: int) -> None:
        """Shrink the reservation by `size_bytes` that have been written. They may exceed what is reserved."""
        with self._lock:
            spent = min(size_bytes, self._left_bytes)
            self._left_bytes -= spent
        self._space.give_back(self._device, spent)

    def close(self) -> None:
        """Release the rest of the reservation. A second call does nothing."""
        self.spend(sys.maxsize)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class Space:
    """Reservations by file system. Thread-safe. `margin_bytes` always stay free for the catalog."""

    def __init__(self, files: Files | None = None, margin_bytes: int = 16 * 1024 * 1024) -> None:
        self._files = files or Files()
        self.margin_bytes = margin_bytes
        self._lock = threading.Lock()
        self._reserved: dict[int, int] = {}

    def reserve(self, folder: Path, size_bytes: int, what: str) -> Reservation:
        """Set aside `size_bytes` on the file system of `folder` for `what`. Raises NoSpaceError."""
        device = self._files.stat(folder).st_dev
        with self._lock:
            free = self._free_bytes(folder, device)
            if size_bytes > free:
                raise NoSpaceError(
                    f"{folder} has {max(free, 0)} bytes free and {what} needs {size_bytes}: free some space"
                )
            self._reserved[device] = self._reserved.get(device, 0) + size_bytes
        return Reservation(self, device, size_bytes)

    def free_bytes(self, folder: Path) -> int:
        """Bytes that could be reserved now on the file system of `folder`."""
        return max(self.balance_bytes(folder), 0)

    def balance_bytes(self, folder: Path) -> int:
        """Like `free_bytes`, but negative if the margin and the reservations exceed the free space."""
        device = self._files.stat(folder).st_dev
        with self._lock:
            return self._free_bytes(folder, device)

    def give_back(self, device: int, size_bytes: int) -> None:
        """Release reserved bytes on a device. Called by `Reservation`."""
        with self._lock:
            self._reserved[device] -= size_bytes

    def _free_bytes(self, folder: Path, device: int) -> int:
        return self._files.free_bytes(folder) - self._reserved.get(device, 0) - self.margin_bytes


class SetAside:
    """A resizable reservation on the file system of `folder`. Not thread-safe."""

    def __init__(self, space: Space, folder: Path, what: str) -> None:
        self._space = space
        self._folder = folder
        self._what = what
        self._reservation: Reservation | None = None

    def keep(self, size_bytes: int) -> None:
        """Replace the reservation with one of `size_bytes`. After NoSpaceError, nothing is reserved."""
        self.give_back()
        if size_bytes:
            self._reservation = self._space.reserve(self._folder, size_bytes, self._what)

    def give_back(self) -> None:
        """Release the reservation."""
        reservation, self._reservation = self._reservation, None
        if reservation is not None:
            reservation.close()
