"""Find the folder that a trainer's update call is waiting for, from the hosts' reports.

A run that resumes need not write anything: it may just tell its engines to load an earlier folder again.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from ...ipc.fleet import FleetStatus


@dataclass(frozen=True, slots=True)
class Awaited:
    """A folder under the trainer's name for it, and how many of the `total` rollout hosts are waiting for it."""

    path: Path
    hosts: int
    total: int

    @property
    def has_majority(self) -> bool:
        """Whether most hosts wait for this folder. One host's report must not roll the others back to old weights."""
        return 2 * self.hosts > self.total

    def is_in(self, directory: Path) -> bool:
        """Return whether the call means a folder of `directory`. Another run has folders with the same names.

        If the trainer's path does not exist here, as with other mounts, its last two directory names decide.
        """
        if (named := self.path.parent).is_absolute():
            with contextlib.suppress(OSError, ValueError):
                return named.samefile(directory)
        names = [each for each in named.parts if each not in ("/", "..")][-2:]
        return not names or any(list(each.parts[-len(names) :]) == names for each in (directory, directory.resolve()))


def most_awaited(fleet: FleetStatus) -> Awaited | None:
    """Return the folder that the most hosts wait for, if any."""
    hosts = [each for each in fleet.hosts if (each.gateways or each.role == "rollout") and each.held_at is None]
    hosts = [each for each in hosts if not each.dropped]
    # One host must not become a majority by relaying no reports, or by reaching a restarted head first.
    total = max(sum(each.online for each in hosts), min(len(hosts), 2))
    votes = Counter(each.awaited_folder for each in hosts if each.awaited_folder)
    return next((Awaited(Path(folder), count, total) for folder, count in votes.most_common(1)), None)
