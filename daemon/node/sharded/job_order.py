"""Number the jobs of a stream in the order in which the head first hears of them. No clock is involved.

The number is a fencing token: a job that begins to publish supersedes all jobs with lower numbers, for good.
A publish without a job's name belongs to the latest job that its node was in. So does one from a run of
`train` without a name, once the head knows that run. Runs that publish together thereby become one job.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from ....protocol.ids import digest
from ...config.home import write_private
from ...errors import HomeError
from ...ipc.job import is_run_name

_REMEMBERED: Final = 10_000
"""The most names, nodes and attempts that are remembered of each kind. The earliest are forgotten."""


class JobOrder(msgspec.Struct, frozen=True):
    """The numbers of one stream's jobs, by short hashes of their names and nodes."""

    last: int = 0
    publishing: int = 0
    """The highest number that has begun to publish."""
    names: dict[str, int] = {}
    nodes: dict[str, int] = {}
    attempts: dict[str, int] = {}
    """The attempts' own numbers, and for each of their places the highest one that has begun to publish."""

    @classmethod
    def load(cls, path: Path) -> JobOrder:
        """Read the order, which is empty at first. Raises HomeError."""
        try:
            return msgspec.json.decode(path.read_bytes(), type=cls)
        except FileNotFoundError:
            return cls()
        except (OSError, msgspec.DecodeError) as error:
            raise HomeError(f"{path}: cannot read it: {error}; stop the superseded jobs, then delete it") from None

    def save(self, path: Path) -> None:
        """Write the order durably. Raises HomeError."""
        write_private(path, msgspec.json.encode(self), inherit_owner=True)

    def number(self, name: str, node: bytes, claimed: int = 0) -> int:
        """Return the number that a job on this node has, or would get.

        A forgotten job keeps its `claimed` number, unless that is, or may yet become, another job's right to publish.
        """
        claimed = claimed if claimed <= self.publishing else 0
        if not name:
            return max(self.nodes.get(_key(node), 0), claimed) or self.last + 1
        if is_run_name(name) and _key(name.encode()) in self.names and _key(node) in self.nodes:
            return self.nodes[_key(node)]
        is_taken = claimed == self.publishing and claimed in self.names.values()
        return self.names.get(_key(name.encode())) or (0 if is_taken else claimed) or self.last + 1

    def with_signed(self, number: int) -> JobOrder:
        """Return the order, updated for a job that has signed a version. An order from a backup may not show that."""
        return replace(self, last=max(self.last, number), publishing=max(self.publishing, number))

    def with_order(self, other: JobOrder) -> JobOrder:
        """Return the order after a restored head has read that of its predecessor.

        If it has numbered jobs meanwhile, they keep their numbers, and only earlier jobs are added.
        """
        first = min(other.names.values(), default=0)
        agrees = all(other.names.get(name) == number for name, number in self.names.items() if number >= first)
        if agrees and other.last >= self.last and other.publishing >= self.publishing:
            return other
        names, nodes = (
            {key: number for key, number in theirs.items() if number < self.publishing}
            for theirs in (other.names, other.nodes)
        )
        return replace(self, names=_merged(names, self.names), nodes=_merged(nodes, self.nodes))

    def with_job(self, name: str, number: int, nodes: Iterable[bytes], *, publishes: bool) -> JobOrder:
        """Return the order after the head has heard of a job on these nodes."""
        own = _key(name.encode())
        names = {own: self.names.get(own, number)} if name else {}  # `with_order` needs a name to keep its number
        unites = publishes and number >= self.publishing and is_run_name(name)
        latest = {key: number if unites else max(number, self.nodes.get(key, 0)) for key in map(_key, nodes)}
        publishing = max(self.publishing, number) if publishes else self.publishing
        names, latest = _merged(self.names, names), _merged(self.nodes, latest)
        return JobOrder(max(self.last, number), publishing, names, latest, self.attempts)

    def with_attempt(self, job: int, attempt: str, *, publishes: bool) -> JobOrder:
        """Return the order after the head has heard of a job's attempt, which may be empty."""
        if not attempt:
            return self
        own, place = _attempt_keys(job, attempt)
        new = {own: self.attempts.get(own) or max(self.attempts.values(), default=0) + 1}
        if publishes:
            new[place] = max(new[own], self.attempts.get(place, 0))
        return replace(self, attempts=_merged(self.attempts, new))

    def is_replaced(self, job: int, attempt: str) -> bool:
        """Return whether a later attempt in the same place has begun to publish."""
        own, place = _attempt_keys(job, attempt)
        return self.attempts.get(own, 0) < self.attempts.get(place, 0)


def _attempt_keys(job: int, attempt: str) -> tuple[str, str]:
    return _key(f"{job}/{attempt}".encode()), _key(f"{job}/{attempt.partition(':')[0]}".encode())


def _key(name: bytes) -> str:
    return digest(name)[:12].hex()


def _merged(known: dict[str, int], new: dict[str, int]) -> dict[str, int]:
    if new.items() <= known.items():
        return known
    return dict(sorted((known | new).items(), key=lambda item: item[1])[-_REMEMBERED:])
