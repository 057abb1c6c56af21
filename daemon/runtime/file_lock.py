"""Lock a file exclusively. The kernel releases the lock when the process ends."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from ..errors import DaemonError


@contextmanager
def alone(
    path: Path, *, unusable: Callable[[OSError], DaemonError], taken: Callable[[int], DaemonError]
) -> Iterator[int]:
    """Lock the file at `path` exclusively and yield its descriptor. A missing file is created with mode 0600.

    Raises `taken(descriptor)` if another process holds the lock, and `unusable(error)` for any other failure to open or
    lock the file.
    """
    try:
        handle = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise unusable(error) from None
    try:
        try:
            fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise taken(handle) from None
        except OSError as error:  # some shared file systems are mounted without locks
            raise unusable(error) from None
        yield handle
    finally:
        os.close(handle)
