"""Run one command, and make sure that none of its processes outlives it or its owner.

    python -I -S keeper.py STOP_SECONDS COMMAND...

Engines start workers that survive their parent and keep the GPUs. The keeper is a subreaper, so every such orphan
becomes its child, whatever session it is in. Standard input is a pipe from the owner, which closes even after kill -9.
The command's first process gets SIGTERM then, or when the keeper does. All that is left after it is killed.

The keeper exits with the command's code, or 128 plus its signal. It imports only the standard library.
"""

from __future__ import annotations

import contextlib
import ctypes
import math
import os
import select
import signal
import sys
import time
from collections.abc import Collection
from pathlib import Path
from typing import Final

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36
_ABANDONED_S: Final = 2.0
"""How long the command may take to stop after its owner has died. A new owner may already want its resources."""
CANNOT_RUN: Final = 127


def adopt_orphans() -> None:
    """Become the parent of every descendant whose own parent dies."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def children() -> set[int]:
    """Return the IDs of this process's children."""
    found, own = set(), os.getpid()
    for pid in filter(str.isdecimal, os.listdir("/proc")):  # noqa: PTH208 -- only the names are needed
        with contextlib.suppress(OSError, IndexError):  # it has just ended
            if int(Path("/proc", pid, "stat").read_bytes().rpartition(b")")[2].split()[1]) == own:
                found.add(int(pid))
    return found


def kill_children(spared: Collection[int] = ()) -> bool:
    """Kill all children except `spared`, and reap the dead ones. Return whether there were any to kill.

    The children of a killed process pass to the subreaper, so call this until it returns False.
    """
    doomed = children().difference(spared)
    for pid in doomed:
        with contextlib.suppress(ProcessLookupError, ChildProcessError):
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, os.WNOHANG)
    return bool(doomed)


def _prctl(option: int, value: int) -> None:
    ctypes.CDLL(None).prctl(option, *map(ctypes.c_ulong, (value, 0, 0, 0)))


def _start(command: list[str]) -> int:
    if pid := os.fork():
        return pid
    try:
        _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        os.setpgid(0, 0)  # an engine may signal its whole group
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and that would be inherited
            signal.signal(number, signal.SIG_DFL)
        os.execv(command[0], command)  # noqa: S606
    except OSError as error:
        os.write(2, f"{command[0]}: {error.strerror}\n".encode(errors="replace"))
    finally:
        os._exit(CANNOT_RUN)


def _keep(stop_s: float, command: list[str]) -> int:
    adopt_orphans()
    signals, wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(wake)
    for number in (signal.SIGCHLD, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: None)
    first, watched, kill_at_s = _start(command), [signals, 0], math.inf
    while (code := _reap(first)) is None and (left_s := kill_at_s - time.monotonic()) > 0:
        ready = select.select(watched, [], [], min(left_s, 3600))[0]
        received = os.read(signals, 4096) if signals in ready else b""
        if signal.SIGHUP in received:
            os.kill(first, signal.SIGHUP)
        if abandoned := 0 in ready:
            watched.remove(0)
        if abandoned or signal.SIGTERM in received:
            if kill_at_s == math.inf:
                os.kill(first, signal.SIGTERM)
            kill_at_s = min(kill_at_s, time.monotonic() + (_ABANDONED_S if abandoned else stop_s))
    while kill_children():
        time.sleep(0.01)
    return 128 + signal.SIGKILL if code is None else code


def _reap(first: int) -> int | None:
    """Reap the children that have ended. Return the exit code of `first` if it is among them."""
    while (ended := os.waitpid(-1, os.WNOHANG))[0]:
        if ended[0] == first:
            code = os.waitstatus_to_exitcode(ended[1])
            return code if code >= 0 else 128 - code
    return None


if __name__ == "__main__":
    sys.exit(_keep(float(sys.argv[1]), sys.argv[2:]))
