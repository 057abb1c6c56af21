"""Let a process that `patchswarm train` did not start find its daemon, as after ssh or `kubectl exec`.

Each `train` keeps a note in a private folder, and a lock on it, so the note of a killed one counts for nothing.
The folder ignores $TMPDIR and --dir, which the other process may not know. This imports no third-party package.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from ..errors import BadInputError
from ..ipc.job import job_name

_PLACES: Final = ("/tmp", "/dev/shm")  # noqa: S108 -- see `_is_private`. A container may have a read-only /tmp.


@contextlib.contextmanager
def noted(home: Path, job: str) -> Iterator[Path | None]:
    """Write a note that redirects the default homes to `home`. Yields its folder, or None if none can be written."""
    usual = [_absolute(each) for each in ("~/.patchswarm", os.environ.get("PATCHSWARM_HOME")) if each]
    with contextlib.ExitStack() as stack:
        written = None
        for folder in _folders():
            with contextlib.suppress(OSError):
                folder.mkdir(mode=0o700, exist_ok=True)
                if written is None and _is_private(folder):
                    file = stack.enter_context((path := folder / os.urandom(8).hex()).open("w"))
                    stack.callback(path.unlink, missing_ok=True)
                    fcntl.flock(file, fcntl.LOCK_EX)
                    os.write(file.fileno(), json.dumps({"home": str(home), "job": job, "for": usual}).encode())
                    written = folder
        yield written


def train_home(usual: Path) -> Path | None:
    """Return the home of this user's running `train` that stands in for `usual`, if there is one.

    A process that names a job gets only that job's home. Raises BadInputError if there are several.
    """
    jobs, own = dict[str, str](), job_name()
    for folder in filter(_is_private, _folders()):
        for path in folder.glob("*"):
            with contextlib.suppress(OSError, ValueError, KeyError, TypeError), path.open() as file:
                note = json.load(file)  # it is empty until it is locked
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                except BlockingIOError:
                    if _absolute(usual) in note["for"] and own in ("", note["job"]):
                        jobs[note["home"]] = note["job"]
                else:
                    path.unlink()
    if len(jobs) > 1:
        homes = ", ".join(f"{home} (job {job})" for home, job in sorted(jobs.items()))
        raise BadInputError(f"several trainers run here: {homes}", remedy="set PATCHSWARM_HOME to one of these homes")
    return next(map(Path, jobs), None)


def _folders() -> list[Path]:
    return [Path(place, f"patchswarm-trainers-{os.geteuid()}") for place in _PLACES]


def _is_private(folder: Path) -> bool:
    try:
        found = folder.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(found.st_mode) and found.st_uid == os.geteuid() and not found.st_mode & 0o022


def _absolute(path: Path | str) -> str:
    return os.path.realpath(os.path.expanduser(path))  # noqa: PTH111 -- as in daemon_address
