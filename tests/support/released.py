"""The released commit as a program that tests can run beside the current one."""

import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
RELEASE = "b788435"


def released_command():
    """Return the arguments that run the released `patchswarm`, for `Node.use`.

    The source comes from the git history. It stays in the user's cache folder, so its kernels compile only once.
    """
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "patchswarm" / f"release-{RELEASE}"
    package = cache / "patchswarm"
    package.mkdir(parents=True, exist_ok=True)
    python = ("env", f"PYTHONPATH={cache}", sys.executable, "-P")
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (cache / "complete").exists():
            git = ["git", "-C", ROOT, "archive", RELEASE, "__init__.py", "daemon", "protocol", "storage"]
            archive = subprocess.run(git, capture_output=True, check=False)
            if archive.returncode:
                pytest.skip(f"needs commit {RELEASE} in the git history: {archive.stderr.decode().strip()}")
            subprocess.run(["tar", "-xC", package], input=archive.stdout, check=True)
            subprocess.run([*python, "-m", "compileall", "-q", package], check=True)
            subprocess.run([*python, "-c", "import patchswarm.protocol.codec.chunk as c; c.warm_up()"], check=True)
            (cache / "complete").touch()
    return (*python, "-m", "patchswarm.daemon")
