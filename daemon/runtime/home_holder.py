"""Keep two machines from using one home, also on a shared file system whose locks each machine keeps to itself.

Whoever has the home's lock names its machine in a file, and touches that every second. A machine is one boot of a
kernel, so containers are on their host's machine whatever their names are, and the lock alone decides between them.
"""

from __future__ import annotations

import contextlib
import functools
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from ..errors import Exit, InUseError

NAME: Final = "lock.holder"
REMEDY: Final = "give each machine a home on its own disk with --home or $PATCHSWARM_HOME, and join there"
_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_TOUCH_S: Final = 1.0
_DEAD_S: Final = 10.0
"""A holder that does not touch the file while it is watched for this long has crashed."""
_OLD_S: Final = 3600.0
"""A file of this age is not watched. The clocks of a cluster's nodes must differ by less."""


class ElsewhereError(InUseError):
    """Another machine uses the home."""

    remedy = REMEDY


class Holder(NamedTuple):
    """The content of the file. The texts are empty until they have been written."""

    boot: str
    machine: str
    touched_s: float

    @property
    def is_here(self) -> bool:
        """Whether it runs, or ran, on this machine."""
        return self.boot == _boot()


def read(root: Path) -> Holder | None:
    """Return who holds a home, or crashed while holding it. Releases before 0.4 do not say."""
    try:
        with (root / NAME).open("rb") as file:  # NFS renews its cached times when a file is opened
            boot, _, machine = file.read(512).decode(errors="replace").strip().partition(" ")
            return Holder(boot, machine, os.fstat(file.fileno()).st_mtime)
    except OSError:
        return None


def other_machine(root: Path) -> str:
    """Return the holder's name if it is not on this machine, or "". It may have crashed."""
    holder = read(root)
    return holder.machine if holder and not holder.is_here else ""


def refuse_if_elsewhere(root: Path) -> Holder | None:
    """Raise ElsewhereError if another machine uses a home, and else return `read`. Blocks for up to `_DEAD_S`."""
    first = holder = read(root)
    until_s = time.monotonic() + _DEAD_S
    while holder and not holder.is_here:
        if holder != first and holder.machine:
            raise _elsewhere(root, holder.machine)
        if time.monotonic() > until_s or time.time() - holder.touched_s > _OLD_S:
            break
        time.sleep(_TOUCH_S / 10)
        holder = read(root)
    return holder


@contextlib.contextmanager
def holding(root: Path) -> Iterator[None]:
    """Name this machine as the holder of a home whose lock this process has. Raises ElsewhereError."""
    dead = None
    with contextlib.suppress(OSError):  # a daemon must start on a full disk, and `_keep` tries again
        for _ in range(3):
            if dead := refuse_if_elsewhere(root):
                (root / NAME).unlink(missing_ok=True)
            with contextlib.suppress(FileExistsError):  # another machine was faster
                _create(root / NAME)
                break
    ended = threading.Event()
    thread = threading.Thread(target=_keep, args=(root, ended, dead), name="home-holder", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
        if not other_machine(root):
            with contextlib.suppress(OSError):
                (root / NAME).unlink()


def _create(path: Path) -> None:
    handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        with os.fdopen(handle, "wb") as file:
            file.write(os.fsencode(f"{_boot()} {os.uname().nodename}\n"))
    except OSError:
        path.unlink()
        raise


def _keep(root: Path, ended: threading.Event, dead: Holder | None) -> None:
    while not ended.wait(_TOUCH_S):
        if dead and not dead.is_here and read(root) == dead:  # a full copy-on-write disk cannot even delete
            with contextlib.suppress(OSError):
                (root / NAME).unlink()
            continue
        if machine := other_machine(root):
            # This process stalled and was taken for dead. An orderly stop would write to what is now the other's.
            with contextlib.suppress(OSError):
                os.write(2, os.fsencode(f"error: {_elsewhere(root, machine)}\n"))
            os._exit(Exit.IN_USE)
        with contextlib.suppress(OSError):
            try:
                os.utime(root / NAME, follow_symlinks=False)
            except FileNotFoundError:
                _create(root / NAME)


def _elsewhere(root: Path, machine: str) -> ElsewhereError:
    return ElsewhereError(f"{root}: in use on another machine, {machine}")


@functools.cache
def _boot() -> str:
    try:
        return _BOOT_ID.read_text().strip()
    except (FileNotFoundError, PermissionError):  # a sandbox hides it
        return os.uname().nodename
