"""The released commits as programs that tests can run beside the current one.

`python -m support.released` prepares them ahead of the tests, and with `--latest` only the last.
"""

import contextlib
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from local_fleet.releases import ROOT, UnknownCommitError, python_of

RELEASES = ("b788435", "907d539", "636e4a4", "4759acf", "73d1808", "94a9ab88")
FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH = RELEASES
REFUSED = ()
"""The releases that the running test may not use."""


def released_python(release):
    """Return the arguments that run a Python in which `patchswarm` is that release."""
    if release in REFUSED:
        pytest.fail(f"mark this test `slow`: it runs {release}, which is not the latest release")
    try:
        return python_of(release)
    except UnknownCommitError as error:
        pytest.skip(str(error))


def released_command(release=FIRST):
    """Return the arguments that run a released `patchswarm`, for `Node.use`."""
    return (*released_python(release), "-m", "patchswarm.daemon")


def modules_of(release):
    """Return the names of a release's modules and packages in daemon/."""
    listed = subprocess.run(
        ["git", "-C", ROOT, "ls-tree", "-r", "--name-only", release, "daemon"],
        capture_output=True,
        text=True,
        check=False,
    )
    if listed.returncode:
        pytest.skip(f"needs commit {release} in the git history")
    files = [each for each in listed.stdout.split() if each.endswith(".py") and "/public/" not in each]
    return [f"patchswarm.{each[:-3].removesuffix('/__init__').replace('/', '.')}" for each in files]


if __name__ == "__main__":
    with ThreadPoolExecutor() as pool, contextlib.suppress(UnknownCommitError):  # the tests then say what they skip
        list(pool.map(python_of, RELEASES[-1:] if "--latest" in sys.argv else RELEASES))
