"""The contents of a disk at one moment, and what a power cut leaves of them.

Changes of names go through one ordered journal, as in ext4 and XFS, so a power cut undoes the last few. File data is
independent of that: any page that was written since the file's last sync may be lost, and so may its new size.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import Final, NamedTuple

_PAGE_BYTES: Final = 4096


@dataclass(slots=True)
class Inode:
    """What the model knows of a file, folder or symbolic link."""

    number: int
    mtime_ns: int
    ctime_ns: int
    size_bytes: int = 0
    synced: bytearray = field(default_factory=bytearray)
    clean_bytes: int = 0
    """No system call has changed this many leading bytes since the last sync. Stores through a mapping may have."""

    def copy(self) -> Inode:
        """Return a copy that later writes and syncs do not affect."""
        return Inode(self.number, self.mtime_ns, self.ctime_ns, self.size_bytes, self.synced.copy())


class Saved(NamedTuple):
    """An inode with its contents. One that is not tracked was written by native code, such as SQLite."""

    inode: Inode
    mode: int
    data: bytes
    is_tracked: bool = True


class Change(NamedTuple):
    """One atomic change of names. `before` lists a folder, a name in it, and the inode that it had led to, or 0."""

    before: list[tuple[int, str, int]]
    removed: Saved | None = None


@dataclass(slots=True)
class Image:
    """A disk's inodes and folder entries by inode number, and its unsynced changes of names, oldest first."""

    root: int = 0
    inodes: dict[int, Saved] = field(default_factory=dict)
    entries: dict[int, dict[str, int]] = field(default_factory=dict)
    journal: list[Change] = field(default_factory=list)

    def cut_power(self, rng: random.Random, *, lose_all: bool) -> None:
        """Take back all that was not synced, or a random part of it. What remains is durable."""
        kept = 0 if lose_all else rng.randint(0, len(self.journal))
        for change in reversed(self.journal[kept:]):
            if change.removed:
                self.inodes[change.removed.inode.number] = change.removed
            for folder, name, number in change.before:
                if number:
                    self.entries.setdefault(folder, {})[name] = number
                else:
                    self.entries.get(folder, {}).pop(name, None)
        self.journal.clear()
        for number, saved in self.inodes.items():
            if saved.data != (synced := saved.inode.synced):
                data = bytes(synced) if lose_all else _tear(bytes(synced), saved.data, rng)
                inode = saved.inode.copy()
                inode.synced, inode.size_bytes = bytearray(data), len(data)
                self.inodes[number] = saved._replace(inode=inode, data=data)


def _tear(synced: bytes, written: bytes, rng: random.Random) -> bytes:
    outcome = rng.choice(["kept", "lost", "pages", "shorter"])
    if outcome in ("kept", "lost"):
        return written if outcome == "kept" else synced
    size = len(written)
    if outcome == "shorter" and size > len(synced):
        size = max(len(synced), rng.randint(len(synced), size) // _PAGE_BYTES * _PAGE_BYTES)
    sides = synced.ljust(size, b"\0"), written
    return b"".join(rng.choice(sides)[at : at + _PAGE_BYTES] for at in range(0, size, _PAGE_BYTES))[:size]
