"""The released commits as programs that tests can run beside the current one.

`python -m support.released` prepares them ahead of the tests.
"""

import contextlib
from concurrent.futures import ThreadPoolExecutor
from functools import cache

import pytest
from local_fleet.releases import UnknownCommitError, python_of

RELEASES = ("b788435", "907d539", "636e4a4", "4759acf", "73d1808", "94a9ab88")
FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH = RELEASES


@cache
def released_python(release):
    """Return the arguments that run a Python in which `patchswarm` is that release."""
    try:
        return python_of(release)
    except UnknownCommitError as error:
        pytest.skip(str(error))


def released_command(release=FIRST):
    """Return the arguments that run a released `patchswarm`, for `Node.use`."""
    return (*released_python(release), "-m", "patchswarm.daemon")


if __name__ == "__main__":
    with ThreadPoolExecutor() as pool, contextlib.suppress(UnknownCommitError):  # the tests then say what they skip
        list(pool.map(python_of, RELEASES))
