"""Tmpfs: file systems in memory that a script mounts for itself."""

from __future__ import annotations

import subprocess
from pathlib import Path


def mount(place: Path, *options: str) -> None:
    """Mount one on a folder, see tmpfs(5) for the options. Raises OSError with what `mount` said."""
    command = ["mount", "-t", "tmpfs", "-o", ",".join(("rw", *options)), "tmpfs", str(place)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(done.stderr.strip())


def unmount(place: Path) -> None:
    """Take it away with all that is in it, also while a process that is about to end holds some of that."""
    subprocess.run(["umount", "--lazy", place], check=True)
