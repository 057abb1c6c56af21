"""Read this process's cgroup memory limit, which also covers the tmpfs pages it writes."""

from __future__ import annotations

import contextlib
from pathlib import Path


def memory_limit_bytes(root: Path = Path("/")) -> int | None:
    """Return the lowest hard limit of the process's cgroup (v1 or v2) and its ancestors, or None without one."""
    try:
        lines = (root / "proc/self/cgroup").read_text(errors="surrogateescape").splitlines()
    except OSError:
        return None
    limits = []
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers and "memory" not in controllers.split(","):
            continue
        name = "memory.limit_in_bytes" if controllers else "memory.max"
        group = Path(path.lstrip("/"))
        # A container may see its own cgroup at the mount's root, and none of the directories in `path`.
        for directory in (group, *group.parents):
            with contextlib.suppress(OSError, ValueError):  # missing, or "max"
                limits.append(int((root / "sys/fs/cgroup" / controllers / directory / name).read_text()))
    return min(limits, default=None)
