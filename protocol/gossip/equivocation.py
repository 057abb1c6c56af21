"""Detect announcements that imply a stolen publisher key, two heads sharing one, or an old backup."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise
from typing import Final

from ..wire.manifest import Header, Subject

JUMP: Final = 2**32
"""A gap between version numbers that no trainer's counter produces."""


def alarms(headers: Iterable[Header], epoch: int, backup: str = "", backup_had: tuple[int, int] = (0, 0)) -> list[str]:
    """Return one line for each anomaly in the versions announced in this epoch of a stream.

    On a restored head, `backup` names the backup, and `backup_had` is the latest (epoch, version) in it.
    """
    said: dict[int, set[bytes]] = {}
    for header in headers:
        if header.subject is Subject.MANIFEST and header.epoch == epoch:
            said.setdefault(header.version, set()).add(header.digest)
    found = [
        f"version {version} was signed {len(digests)} times with different contents: "
        + (
            f"this head was restored from {backup}, which is older than that version, and may have used its number "
            "again; publish once more so that all hosts agree. If nothing was published between the backup and the "
            "restore, run 'patchswarm publisher rotate'"
            if backup and (epoch, version) > backup_had
            else "the head was restored from an old backup, or two heads have the publisher key"
        )
        for version, digests in sorted(said.items())
        if len(digests) > 1
    ]
    versions = sorted(said)
    jumps = [(low, high) for low, high in pairwise(versions) if high - low > JUMP]
    if not jumps and versions and versions[0] >= 2**62:
        jumps = [(0, versions[0])]  # the earlier versions have left the gossip window
    found += [f"the versions jump to {high}: the publisher key may be stolen" for _, high in jumps]
    return found
