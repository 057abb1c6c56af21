"""Run another commit of this repository with the current environment's packages."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]
_LAYERS = ("daemon", "protocol", "storage")
_COMPILE = """
try:
    from patchswarm.daemon.cli.compile import compile_for as compile_kernels
except ImportError:
    from patchswarm.protocol.codec.chunk import warm_up as compile_kernels
compile_kernels()
"""


class UnknownCommitError(Exception):
    """The git history lacks a commit."""


def python_of(commit: str) -> tuple[str, ...]:
    """Return the arguments that run a Python in which `patchswarm` is that commit. Raises UnknownCommitError.

    The source comes from the git history. It stays in the user's cache folder, so its kernels compile at most once.
    """
    folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "patchswarm" / f"release-{commit}"
    folder /= sys.implementation.cache_tag  # kernels are compiled for one version of Python
    package = folder / "patchswarm"
    package.mkdir(parents=True, exist_ok=True)
    python = python_in(folder)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "complete").exists():
            git = ["git", "-C", str(ROOT), "archive", commit, ":(glob)*.py", *_LAYERS]
            archive = subprocess.run(git, capture_output=True, check=False)
            if archive.returncode:
                raise UnknownCommitError(f"needs commit {commit} in the git history: {archive.stderr.decode().strip()}")
            subprocess.run(["tar", "-xC", package], input=archive.stdout, check=True)
            shutil.copy(ROOT / "storage/linux.py", folder)
            shutil.copy(Path(__file__).with_name("release_site.py"), folder / "sitecustomize.py")
            subprocess.run([*python, "-m", "compileall", "-q", package], check=True)
            _share_kernels(package)
            compile_kernels(python)
            (folder / "complete").touch()
    return python


def _share_kernels(package: Path) -> None:
    """Offer the checkout's compiled kernels. A file's name has a digest of its source, so only equal ones are used."""
    for layer in _LAYERS:
        for kernel in (ROOT / layer).rglob("*.nbc"):
            if (folder := package / kernel.parent.relative_to(ROOT)).is_dir():
                shutil.copy(kernel, folder)


def python_in(folder: Path) -> tuple[str, ...]:
    """Return the arguments that run a Python in which `patchswarm` is `folder/patchswarm`."""
    return "env", f"PYTHONPATH={folder}", sys.executable, "-P"


def compile_kernels(python: tuple[str, ...]) -> None:
    """Compile the kernels, unless they are cached. Releases up to 0.2.0 can only do so on one core."""
    subprocess.run([*python, "-c", _COMPILE], check=True)
