"""Read this process's cgroup limits. The memory limit also covers the tmpfs pages that it writes."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path


def memory_limit_bytes(root: Path = Path("/")) -> int | None:
    """Return the lowest hard limit of the process's cgroup (v1 or v2) and its ancestors, or None without one."""
    limits = []
    for directory, is_v1 in _groups(root, "memory"):
        with contextlib.suppress(OSError, ValueError):  # missing, or "max"
            limits.append(int((directory / ("memory.limit_in_bytes" if is_v1 else "memory.max")).read_text()))
    return min(limits, default=None)


def free_memory_bytes(root: Path = Path("/")) -> int | None:
    """Return how much more memory the machine and the process's cgroups can give, or None if that is unknown."""

    def numbers(path: Path) -> dict[str, int]:
        return {name: int(value) for name, value, *_ in map(str.split, path.read_text().splitlines())}

    free = []
    with contextlib.suppress(OSError, ValueError, KeyError):
        free.append(1024 * numbers(root / "proc/meminfo")["MemAvailable:"])
    for directory, is_v1 in _groups(root, "memory"):
        names, prefix = (("limit_in_bytes", "usage_in_bytes"), "total_") if is_v1 else (("max", "current"), "")
        with contextlib.suppress(OSError, ValueError, KeyError):  # missing, or "max"
            limit, used = (int((directory / f"memory.{name}").read_text()) for name in names)
            pages = numbers(directory / "memory.stat")  # these two lists can be reclaimed, and have no tmpfs pages
            free.append(limit - used + pages[f"{prefix}active_file"] + pages[f"{prefix}inactive_file"])
    return min(free, default=None)


def cpu_quota(root: Path = Path("/")) -> float | None:
    """Return the lowest CPU quota of the process's cgroup and its ancestors, in cores, or None without one."""
    quotas = []
    for directory, is_v1 in _groups(root, "cpu"):
        names = ("cpu.cfs_quota_us", "cpu.cfs_period_us") if is_v1 else ("cpu.max",)
        with contextlib.suppress(OSError, ValueError):  # missing, or "max"
            quota, period = (int(word) for name in names for word in (directory / name).read_text().split())
            if quota > 0:
                quotas.append(quota / period)
    return min(quotas, default=None)


def tasks(root: Path = Path("/")) -> list[tuple[int, int]]:
    """Return the limit and the current number of threads, for each cgroup of the process that limits them."""
    found = []
    for directory, _ in _groups(root, "pids"):
        with contextlib.suppress(OSError, ValueError):  # missing, or "max"
            found.append((int((directory / "pids.max").read_text()), int((directory / "pids.current").read_text())))
    return found


def _groups(root: Path, controller: str) -> Iterator[tuple[Path, bool]]:
    """Yield the directories whose limits apply to this process, and whether each belongs to cgroup v1."""
    try:
        lines = (root / "proc/self/cgroup").read_text(errors="surrogateescape").splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if not controllers or controller in controllers.split(","):
            group = Path(path.lstrip("/"))
            # A container may see its own cgroup at the mount's root, and none of the directories in `path`.
            for directory in (group, *group.parents):
                yield root / "sys/fs/cgroup" / controllers / directory, bool(controllers)
