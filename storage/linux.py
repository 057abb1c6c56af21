"""Linux's calls and constants that Python lacks if it was built with an old C library, as conda's builds are."""

from __future__ import annotations

import ctypes
import errno
import os
from typing import Final

F_ADD_SEALS: Final = 1033
F_GET_SEALS: Final = 1034
F_SEAL_SEAL: Final = 1
F_SEAL_SHRINK: Final = 2
F_SEAL_GROW: Final = 4
MFD_CLOEXEC: Final = 1
MFD_ALLOW_SEALING: Final = 2
TCP_NOTSENT_LOWAT: Final = 25

_SYS_PIDFD_SEND_SIGNAL: Final = 424
_SYS_PIDFD_OPEN: Final = 434
"""x86-64 and Arm have the same numbers. glibc has functions for these two only from 2.36."""
_LIBC: Final = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str, flags: int = MFD_CLOEXEC) -> int:
    """Return the descriptor of a new file in memory. Raises OSError."""
    if not hasattr(_LIBC, "memfd_create"):
        raise OSError(errno.ENOSYS, "the C library has no memfd_create, which came with glibc 2.27")
    return _checked(_LIBC.memfd_create(os.fsencode(name), flags))


def pidfd_open(pid: int, flags: int = 0) -> int:
    """Return a descriptor that refers to a process, and becomes readable when it ends. Raises OSError."""
    return _checked(_LIBC.syscall(*map(ctypes.c_long, (_SYS_PIDFD_OPEN, pid, flags))))


def pidfd_send_signal(descriptor: int, number: int) -> None:
    """Send a signal to the process of a `pidfd_open`. Raises OSError."""
    _checked(_LIBC.syscall(*map(ctypes.c_long, (_SYS_PIDFD_SEND_SIGNAL, descriptor, number, 0, 0))))


def _checked(result: int) -> int:
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
