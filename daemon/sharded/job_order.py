"""Number the jobs of a stream in the order in which the head first hears of them. No clock is involved.

The number is a fencing token: a job that begins to publish supersedes all jobs with lower numbers, for good.
A publish without a job's name belongs to the latest job that its node was in.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from ...protocol.ids import digest
from ..config.home import write_private
from ..errors import HomeError

_REMEMBERED: Final = 10_000
"""The most names, and the most nodes. Those of the earliest jobs are forgotten."""


class JobOrder(msgspec.Struct, frozen=True):
    """The numbers of one stream's jobs, by short hashes of their names and nodes."""

    last: int = 0
    publishing: int = 0
    """The highest number that has begun to publish."""
    names: dict[str, int] = {}
    nodes: dict[str, int] = {}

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
        is_taken = claimed == self.publishing and claimed in self.names.values()
        return self.names.get(_key(name.encode())) or (0 if is_taken else claimed) or self.last + 1

    def with_signed(self, number: int) -> JobOrder:
        """Return the order given that this job has made a version, which an order from a backup may not show."""
        return JobOrder(max(self.last, number), max(self.publishing, number), self.names, self.nodes)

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
        return JobOrder(self.last, self.publishing, _merged(names, self.names), _merged(nodes, self.nodes))

    def with_job(self, name: str, number: int, nodes: Iterable[bytes], *, publishes: bool) -> JobOrder:
        """Return the order after the head has heard of a job on these nodes."""
        names = {_key(name.encode()): number} if name else {}
        latest = {key: max(number, self.nodes.get(key, 0)) for key in map(_key, nodes)}
        publishing = max(self.publishing, number) if publishes else self.publishing
        return JobOrder(max(self.last, number), publishing, _merged(self.names, names), _merged(self.nodes, latest))


def _key(name: bytes) -> str:
    return digest(name)[:12].hex()


def _merged(known: dict[str, int], new: dict[str, int]) -> dict[str, int]:
    if new.items() <= known.items():
        return known
    return dict(sorted((known | new).items(), key=lambda item: item[1])[-_REMEMBERED:])
