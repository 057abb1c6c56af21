"""Reserve the folder in which a node links its files, at a path that is the same on all nodes of an engine."""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from ....storage import lookup
from ....storage.cleaners import protected
from ...errors import InUseError, reason
from ...gateway.update.links import Links, make_private

SHARED: Final = Path("/dev/shm")  # noqa: S108 -- `reserve` checks the owner
"""The parent of the link folders. It exists on every node and is private to each. The links take no space there."""
_REMEDY: Final = "choose another --group-port on all nodes"


@contextlib.contextmanager
def reserve(name: str, engine: str) -> Iterator[Links]:
    """Yield the links in the folder for `name`. Raises InUseError if another user or another `engine` has that folder.

    Several nodes of one engine may share it, as they do in a trial on one machine. The last one removes it.
    """
    root = SHARED / f"patchswarm-{name}"
    own = root / f".{hashlib.sha256(engine.encode()).hexdigest()[:16]}.lock"
    with contextlib.ExitStack() as stack:
        try:
            make_private(root)
            stack.enter_context(protected(root))
            lock = stack.enter_context(own.open("a"))
            fcntl.flock(lock, fcntl.LOCK_SH)
            if any(each != own and _is_locked(each) for each in lookup.glob(root, ".*.lock")):
                raise InUseError(f"another engine on this node uses {root}", remedy=_REMEDY)
        except OSError as error:
            raise InUseError(f"cannot use {root}: {reason(error)}", remedy=_REMEDY) from None
        try:
            yield Links(root)
        finally:
            with contextlib.suppress(OSError):
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                for each in root.iterdir():
                    each.unlink()
                root.rmdir()


def _is_locked(file: Path) -> bool:
    with contextlib.suppress(FileNotFoundError), file.open("rb") as opened:
        try:
            fcntl.flock(opened, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False
