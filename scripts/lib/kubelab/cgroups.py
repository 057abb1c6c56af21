"""Give the cluster a cgroup of its own."""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
from pathlib import Path
from typing import Final

from .tools import STATE, LabError

_MOUNTS: Final = Path("/sys/fs/cgroup")
_MADE: Final = STATE / "cgroups"


def create() -> list[str]:
    """Return the prefix that runs a command in a new cgroup. With cgroup v1, that is below the caller's own."""
    if (_MOUNTS / "cgroup.controllers").exists():  # in v2, a cgroup with processes cannot pass its controllers down
        if not shutil.which("systemd-run"):
            raise LabError("with cgroup v2, the lab needs systemd-run to get a cgroup")
        return ["systemd-run", "--quiet", "--scope", "--collect", "--property=Delegate=yes"]
    folders = []
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, own = line.split(":", 2)
        if (mount := _MOUNTS / (controllers.removeprefix("name=") or "unified")).is_dir():
            folders.append(mount / own.lstrip("/") / f"kubelab-{os.getpid()}")
    _MADE.write_text("\n".join(map(str, folders)))
    for folder in folders:
        folder.mkdir(exist_ok=True)
        for name in ("cpuset.cpus", "cpuset.mems"):
            if (folder / name).exists():
                (folder / name).write_text((folder.parent / name).read_text())
        if (shares := folder / "cpu.shares").exists():
            shares.write_text("4096")  # by default, all pods together would count as one process
    moves = "".join(f"echo $$ >{shlex.quote(str(folder / 'cgroup.procs'))}; " for folder in folders)
    return ["sh", "-ec", moves + 'exec "$@"', "sh"]


def remove() -> None:
    """Remove the cgroups of a cluster that has ended."""
    for top in _MADE.read_text().splitlines() if _MADE.exists() else []:
        for folder, _, _ in os.walk(top, topdown=False):
            with contextlib.suppress(OSError):
                Path(folder).rmdir()
