"""The slot lock, whose holder may wait for a disk, and lookups that never wait for that holder."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")


class SlotLock:
    """A reentrant lock. While one thread holds it, other threads' lookups see the state from when it was taken."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._brief = threading.RLock()  # guards `_owner` and `_before`, and is never held across a system call
        self._owner: int | None = None
        self._depth = 0
        self._reads: list[Callable[[], Any]] = []
        self._before: list[Any] = []
        self._afterwards: list[Callable[[], object]] = []

    def lookup(self, read: Callable[[], T]) -> Callable[[], T]:
        """Wrap `read` as a lock-free lookup. It must be quick, use only memory, and return an immutable value."""
        number = len(self._reads)
        self._reads.append(read)

        def answer() -> T:
            with self._brief:
                return read() if self._owner is None or self._is_owned() else self._before[number]

        return answer

    def afterwards(self, call: Callable[[], object]) -> None:
        """Call `call` when the caller releases the lock, so that any thread that it wakes sees the new state."""
        self._afterwards.append(call)

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        """Take the lock, as for `threading.RLock`."""
        if not self._lock.acquire(blocking, timeout):
            return False
        if not self._depth:
            with self._brief:
                self._owner = threading.get_ident()
                self._before = [read() for read in self._reads]
        self._depth += 1
        return True

    def release(self, *_: object) -> None:
        """Undo one `acquire`."""
        self._depth -= 1
        due: list[Callable[[], object]] = []
        if not self._depth:
            with self._brief:
                self._owner, self._before, due, self._afterwards = None, [], self._afterwards, []
        self._lock.release()
        for call in due:
            call()

    __enter__, __exit__ = acquire, release

    def locked(self) -> bool:
        """Return whether any thread holds the lock. `threading.Condition` needs this from Python 3.14."""
        return self._owner is not None

    def _is_owned(self) -> bool:
        """Whether this thread holds the lock. `threading.Condition` asks under this name."""
        return self._owner == threading.get_ident()
