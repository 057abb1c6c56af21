"""The released commits as programs that tests can run beside the current one."""

import fcntl
import os
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FIRST, SECOND = RELEASES = ("b788435", "907d539")


@cache
def released_python(release):
    """Return the arguments that run a Python in which `patchswarm` is that release.

    The source comes from the git history. It stays in the user's cache folder, so its kernels compile at most once.
    """
    folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "patchswarm" / f"release-{release}"
    package = folder / "patchswarm"
    package.mkdir(parents=True, exist_ok=True)
    python = ("env", f"PYTHONPATH={folder}", sys.executable, "-P")
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "complete").exists():
            git = ["git", "-C", ROOT, "archive", release, ":(glob)*.py", "daemon", "protocol", "storage"]
            archive = subprocess.run(git, capture_output=True, check=False)
            if archive.returncode:
                pytest.skip(f"needs commit {release} in the git history: {archive.stderr.decode().strip()}")
            subprocess.run(["tar", "-xC", package], input=archive.stdout, check=True)
            subprocess.run([*python, "-m", "compileall", "-q", package], check=True)
            if release != FIRST:
                _lend_kernels(package)
            subprocess.run([*python, "-c", "import patchswarm.protocol.codec.chunk as c; c.warm_up()"], check=True)
            (folder / "complete").touch()
    return python


def released_command(release=FIRST):
    """Return the arguments that run a released `patchswarm`, for `Node.use`."""
    return (*released_python(release), "-m", "patchswarm.daemon")


def _lend_kernels(package):
    """Copy our compiled kernels. Their names hold a hash of their source, so the release loads only its own code."""
    for kernel in ROOT.glob("protocol/*/__pycache__/*.nb[ci]"):
        folder = package / kernel.parent.relative_to(ROOT)
        if folder.is_dir():
            shutil.copy(kernel, folder)
