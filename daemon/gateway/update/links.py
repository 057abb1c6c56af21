"""Give all nodes of one engine the same paths to files that each node stores in a different place.

An engine sends one path to all of its ranks. On every node, that path is a symbolic link into the node's own home.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import stat
from pathlib import Path
from typing import Final

from ...errors import LocalError, reason

SOCKET: Final = "socket"
"""The name of the link to the socket of a node's daemon."""


class Links:
    """The links of one engine on this node, in the folder `root`. Methods raise LocalError."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._targets: dict[str, Path] = {}

    def put(self, name: str, target: Path) -> Path:
        """Make a link, or point it elsewhere, and return its path."""
        link, new = self.root / name, self.root / f".new.{os.getpid()}"
        try:
            make_private(self.root)
            new.unlink(missing_ok=True)
            new.symlink_to(target)
            new.replace(link)
        except OSError as error:
            raise LocalError(f"cannot make the link {link}: {reason(error)}", remedy="") from None
        self._targets[name] = target
        return link

    def put_version(self, manifest: str, slot: Path) -> Path:
        """Link a leased version, and forget the versions that have left their slots."""
        for name, target in list(self._targets.items()):
            if name.startswith("version-") and not target.exists():
                self._remove(name)
        return self.put(self.version(manifest).name, slot)

    def version(self, manifest: str) -> Path:
        """Return the path of a version's link. It outlasts the lease, because a calibration goes on under a new one."""
        return self.root / f"version-{hashlib.sha256(manifest.encode()).hexdigest()[:16]}"

    def restore(self) -> None:
        """Recreate missing links. systemd empties the folder when its owner logs out."""
        for name, target in list(self._targets.items()):
            if not (self.root / name).is_symlink():
                self.put(name, target)

    def _remove(self, name: str) -> None:
        del self._targets[name]
        with contextlib.suppress(OSError):
            (self.root / name).unlink()


def make_private(folder: Path) -> None:
    """Create a private folder. Raises OSError if another user could change it, and so redirect the engine's links."""
    folder.mkdir(mode=0o700, exist_ok=True)
    found = folder.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.geteuid() or found.st_mode & 0o022:
        raise PermissionError("it is not a private folder of this user")
