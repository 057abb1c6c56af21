"""Choose thread counts that fit this process's limits, and name the limit behind a failure."""

from __future__ import annotations

import contextlib
import errno
import functools
import math
import os
import resource
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from . import cgroup

STACK_BYTES: Final = 8 << 20
_WORKER_BYTES: Final = 128 << 20
"""A worker's address space besides its stack: 64 MiB for its malloc arena, and as much for its buffers."""
_SHARE: Final = 4
"""One pool may take 1/_SHARE of a limit's headroom. The rest is for other pools and mapped checkpoints."""
_AMPLE_TASKS: Final = 2048


def usable_threads(most: int = sys.maxsize) -> int:
    """Return how many threads may compute at once, from 1 to `most`.

    This follows the CPU affinity, the cgroup's CPU quota and pids.max, and `ulimit -v`, `-d` and `-u`.
    """
    return max(1, min(most, len(os.sched_getaffinity(0)), _quota_cores(), affordable_threads()))


def waiting_threads() -> int:
    """Return the size of a pool whose threads mostly wait. Even with few cores, a slow disk must not occupy all."""
    return min(32, 4 + affordable_threads())


def soft_limit(kind: int) -> int | None:
    """Return a resource limit, or None if it is unlimited."""
    limit = resource.getrlimit(kind)[0]
    return None if limit == resource.RLIM_INFINITY else limit


def exhaustion(error: BaseException) -> str:
    """Describe an error caused by a lack of memory or threads, with the limits in force. Return "" for any other."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    no_thread = isinstance(error, RuntimeError) and "can't start new thread" in str(error)
    no_memory = isinstance(error, MemoryError) or (isinstance(error, OSError) and error.errno == errno.ENOMEM)
    no_library = isinstance(error, ImportError | OSError) and "failed to map segment" in str(error)
    sizes = {
        "the address space limit (ulimit -v, LimitAS)": soft_limit(resource.RLIMIT_AS),
        "the data limit (ulimit -d, LimitDATA)": soft_limit(resource.RLIMIT_DATA),
    }
    limits = [f"{name} of {size / (1 << 30):.3g} GiB" for name, size in sizes.items() if size]
    if no_thread:
        counts = {
            "the process limit (ulimit -u, LimitNPROC)": _process_limit(),
            "the cgroup's task limit (pids.max, TasksMax)": min((each for each, _ in cgroup.tasks()), default=None),
        }
        limits += [f"{name} of {count}" for name, count in counts.items() if count]
    elif not (no_memory or (no_library and limits)):  # a noexec mount gives a library the same error
        return exhaustion(error.__context__) if error.__context__ else ""
    remedy = f"raise {' or '.join(limits)}" if limits else "check the free memory and vm.max_map_count"
    return f"{'cannot start a thread' if no_thread else 'out of memory'}; {remedy}"


@contextlib.contextmanager
def naming_limits() -> Iterator[None]:
    """Add `exhaustion` as a note to an error that reaches the user's program, which may catch it by its type."""
    try:
        yield
    except (MemoryError, OSError, RuntimeError) as error:
        if (note := exhaustion(error)) and note not in getattr(error, "__notes__", ()):
            error.add_note(note)
        raise


def affordable_threads() -> int:
    """Return how many threads the limits on memory and tasks leave for one pool, and at least 1."""
    counts = [_free_tasks(_process_limit())]
    for kind, column in (resource.RLIMIT_AS, 0), (resource.RLIMIT_DATA, 5):  # proc_pid_statm(5)
        if (free_bytes := soft_limit(kind)) is not None:
            with contextlib.suppress(OSError):
                free_bytes -= int(Path("/proc/self/statm").read_bytes().split()[column]) * resource.getpagesize()
            counts.append(free_bytes // (_WORKER_BYTES + (soft_limit(resource.RLIMIT_STACK) or STACK_BYTES)))
    return max(1, min(counts) // _SHARE)


def _process_limit() -> int | None:
    return soft_limit(resource.RLIMIT_NPROC) if os.getuid() else None  # root is exempt


@functools.cache
def _quota_cores() -> int:
    return math.ceil(cgroup.cpu_quota() or sys.maxsize)


@functools.cache
def _free_tasks(process_limit: int | None) -> int:
    free = [limit - used for limit, used in cgroup.tasks()]
    if process_limit is not None:
        used = 0
        with contextlib.suppress(OSError):
            used = int(Path("/proc/loadavg").read_bytes().split()[3].partition(b"/")[2])  # the threads of all users
        free.append(process_limit - (used if process_limit - used > _AMPLE_TASKS else _own_tasks()))
    return min(free, default=sys.maxsize)


def _own_tasks() -> int:
    """Count the threads of all processes of this user, as RLIMIT_NPROC does."""
    count = 0
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):  # it has ended
            if process.stat().st_uid == os.getuid():
                count += len(list((process / "task").iterdir()))
    return count
