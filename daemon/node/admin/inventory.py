"""List every kind of state that a node keeps on disk, and say what each command does with it.

`backup`, `restore`, `leave`, `stream delete` and `stream free` take their paths from KINDS. A test fails when a running
node has a file that no kind claims, so a new kind of state has to be entered here.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from ....storage import lookup, staging_root
from ....storage.ram_folder import RamFolder
from ....storage.slots.disk.root import MARKER_NAME
from ....storage.slots.disk.state import STATE_NAME
from ...config.home import LOG, RESTORED, SERVE, TERM, TOKENS, WATCH
from ...runtime import home_holder

_FILE: Final = r"\w[\w.-]*"


@dataclass(frozen=True, kw_only=True)
class StateKind:
    """One kind of state. Its globs are relative to the home, or to the slot directory with `in_slot_dir`."""

    name: str
    paths: tuple[str, ...] = ()
    """The globs that `leave` deletes."""
    stream_paths: tuple[str, ...] = ()
    """The globs of one `{stream}`. `stream delete`, `stream free` and `leave` delete them."""
    saved: tuple[str, ...] = ()
    """Regular expressions for the files that a backup holds."""
    irreplaceable: bool = False
    """Neither a backup nor the peers bring its `stream_paths` back, so `backup` warns unless a mirror does."""
    in_slot_dir: bool = False
    removable: Callable[[Path], bool] = lambda _: True
    """Tells which matches of `stream_paths` are this node's to delete."""


def _is_slot(path: Path) -> bool:
    return path.name.startswith((".building", ".trash-", ".patchswarm")) or lookup.exists(path / STATE_NAME)


# `leave` deletes in this order. If it is interrupted, the home can leave again until `format` is gone, and join after.
KINDS: Final = (
    StateKind(name="slots", stream_paths=("{stream}/*",), in_slot_dir=True, removable=_is_slot),
    StateKind(name="held versions", paths=(".held",), stream_paths=(".held/{stream}",), in_slot_dir=True),
    StateKind(name="shares", paths=(".shares",), stream_paths=(".shares/{stream}",), in_slot_dir=True),
    StateKind(
        name="staged checkpoints",
        paths=(staging_root.DEFAULT_NAME,),
        stream_paths=tuple(f"{staging_root.DEFAULT_NAME}/{{stream}}{suffix}" for suffix in staging_root.SUFFIXES),
        in_slot_dir=True,
        removable=lambda path: not staging_root.is_held(path),
    ),
    StateKind(name="slot directory marker", paths=(MARKER_NAME,), in_slot_dir=True),
    # Chunks are named by their hash, so only the patch records say which belong to a stream.
    StateKind(name="chunks", paths=("chunks",)),
    StateKind(name="pins", paths=("pins",), stream_paths=("pins/{stream}",), irreplaceable=True),
    StateKind(name="held versions of slots in RAM", paths=(".held",), stream_paths=(".held/{stream}",)),
    StateKind(name="share records and spools", paths=("shares",), stream_paths=("shares/{stream}",)),
    StateKind(name="undo journal overflow", paths=(".undo-*",), stream_paths=(".undo-{stream}",)),
    # It may be kept outside the home, so a watcher itself notices that its stream was deleted.
    StateKind(name="watcher state", paths=(WATCH,), saved=(rf"{WATCH}/{_FILE}\.json",)),
    StateKind(name="engines' model folders", paths=(SERVE,)),
    StateKind(name="sockets", paths=("patchswarm.sock", "patchswarm.sock.shm")),
    StateKind(name="log of a detached daemon", paths=(LOG,)),
    StateKind(name="interrupted writes", paths=(".*.[0-9]*.tmp",)),
    # The signed log also holds the settings: the directories of bases, the places in the mirror and known peers.
    StateKind(name="catalog", paths=("catalog.*",), saved=(r"catalog\.signed",)),
    StateKind(name="term", paths=(TERM,)),
    StateKind(name="format", paths=("format",), saved=("format",)),
    StateKind(name="keys", paths=("keys",), saved=(f"keys/{_FILE}",)),
    StateKind(name="invites", paths=("invites",), saved=(f"invites/{_FILE}",)),
    StateKind(name="configuration", paths=("config.toml",), saved=(r"config\.toml",)),
    StateKind(name="tokens", paths=("group-token", *TOKENS), saved=("group-token", *TOKENS)),
    StateKind(name="restore marker", paths=(RESTORED,)),
    StateKind(name="lock", paths=("lock", home_holder.NAME)),
)


def is_saved(name: str) -> bool:
    """Return whether a backup holds the file with this path, which is relative to the home."""
    return any(re.fullmatch(pattern, name) for kind in KINDS for pattern in kind.saved)


@dataclass(frozen=True)
class StateInventory:
    """Finds one node's state. `slot_dir` is None if that directory belongs to another home."""

    home: Path
    slot_dir: Path | None

    def saved(self) -> list[Path]:
        """Return the files that a backup holds."""
        found = (path for kind in KINDS if kind.saved for path in self._glob(kind, kind.paths))
        files = (file for path in found for file in (sorted(path.iterdir()) if lookup.is_dir(path) else (path,)))
        return [file for file in files if lookup.is_file(file) and is_saved(str(file.relative_to(self.home)))]

    def irreplaceable(self, streams: Iterable[str]) -> list[Path]:
        """Return the directories whose contents a restored node would never get back."""
        found = (path for stream in streams for kind in KINDS if kind.irreplaceable for path in self._of(kind, stream))
        return [path for path in found if any(path.iterdir())]

    def of_stream(self, stream: str) -> list[Path]:
        """Return the paths of one stream's state, apart from its chunks."""
        return [path for kind in KINDS for path in self._of(kind, stream)]

    def everything(self, streams: Iterable[str]) -> list[Path]:
        """Return all state of a node that knows these streams, in the order in which it is safe to delete."""
        names, found = sorted(streams), []
        for kind in KINDS:
            found += [path for stream in names for path in self._of(kind, stream)]
            found += self._glob(kind, kind.paths)
        return found

    def _of(self, kind: StateKind, stream: str) -> Iterator[Path]:
        return filter(kind.removable, self._glob(kind, [each.format(stream=stream) for each in kind.stream_paths]))

    def _glob(self, kind: StateKind, patterns: Iterable[str]) -> list[Path]:
        root = self.slot_dir if kind.in_slot_dir else self.home
        return [] if root is None else [path for pattern in patterns for path in lookup.glob(root, pattern)]


def delete(paths: Iterable[Path]) -> None:
    """Delete files and directories, without following symlinks other than to a `RamFolder`. Raises OSError."""
    for path in paths:
        RamFolder(path).free()
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path, onerror=_unless_gone)
        else:
            path.unlink(missing_ok=True)


def _unless_gone(_function: object, _path: str, failure: tuple[object, BaseException, object]) -> None:
    """Ignore a missing file, because its owner may be deleting it at the same time."""
    if not isinstance(failure[1], FileNotFoundError):
        raise failure[1]
