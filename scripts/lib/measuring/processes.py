"""Read a process's CPU time, memory and disk traffic from outside."""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

_IDLE_SHARE = 0.03
_LONGEST_WAIT_S = 600.0


def cpu_s(pid: int) -> float:
    """Return a process's CPU seconds, including those of threads that have ended. Raises OSError if it is gone."""
    return time.clock_gettime(~pid << 3 | 2)  # clock_getcpuclockid(3)


def proc_bytes(pid: int, file: str, *names: str) -> int:
    """Return the sum of these fields of a file in /proc/PID, in bytes. A zombie has none of the memory fields."""
    found = re.findall(rf"(?m)^(?:{'|'.join(names)}):\s+(\d+)( kB)?", Path(f"/proc/{pid}/{file}").read_text())
    return sum(int(value) * (1024 if unit else 1) for value, unit in found)


def children(pid: int) -> list[int]:
    """Return the IDs of a process's children."""
    found: list[int] = []
    unless_ended = contextlib.suppress(FileNotFoundError, ProcessLookupError)
    with unless_ended:
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with unless_ended:
                found += map(int, (thread / "children").read_text().split())
    return found


def family(pid: int) -> list[int]:
    """Return the IDs of a process and of its living descendants."""
    return [pid, *(each for child in children(pid) for each in family(child))]


def total(read: Callable[[int], float], pids: Iterable[int]) -> float:
    """Sum a reading over processes, without those that end meanwhile."""
    found = 0.0
    for pid in pids:
        with contextlib.suppress(OSError):
            found += read(pid)
    return found


def wait_until_idle(pids: Sequence[int], quiet_s: float) -> list[float]:
    """Wait until each process has used less than 3% of a core for `quiet_s`, and return their CPU seconds."""
    deadline_s, now = time.monotonic() + _LONGEST_WAIT_S, list(map(cpu_s, pids))
    while time.monotonic() < deadline_s:
        time.sleep(quiet_s)
        before, now = now, list(map(cpu_s, pids))
        if all(late - early < _IDLE_SHARE * quiet_s for late, early in zip(now, before, strict=True)):
            return now
    raise TimeoutError(f"a daemon is still busy after {_LONGEST_WAIT_S:.0f} s")
