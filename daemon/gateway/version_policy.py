"""Decide which version to load next, how long a request waits, and when a host is too stale."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from ...storage.checkpoint.file_kinds import matches
from ..ipc.schemas import VersionInfo
from .constraint import Constraint

ANNOUNCE_S: Final = 2.0
"""How long a request without `wait_s` waits for a version that has not been announced."""
_VERBATIM: Final = ("*.py", "*.model", "*.model.v*", "*.tiktoken", "*.spm", "tekken.json", "merges.txt", "vocab.txt")
_PROCESSORS: Final = ("*processor_config.json", "vocab.json", "hf_quant_config.json")
_PARSED: Final = ("config.json", "generation_config.json", "tokenizer*.json", "chat_template.json", "*.jinja")

Order = tuple[int, int]
"""(epoch, version): the order of versions."""


@dataclass(frozen=True, slots=True)
class Applied:
    """The weights that an engine has confirmed."""

    epoch: int
    version: int
    manifest: str
    label: str = ""
    salt: str = field(default="", compare=False, repr=False)
    """Sets these weights' cached prefixes apart from those of an earlier load of the same version."""
    name: str = field(default="", compare=False, repr=False)
    """The name under which the engine has this version of an adapter."""
    format: str = field(default="", compare=False, repr=False)

    @property
    def order(self) -> Order:
        """The (epoch, version) pair by which versions are compared."""
        return self.epoch, self.version


def identity(version: VersionInfo) -> Applied:
    """Return the fields by which the gateway identifies a version."""
    return Applied(version.epoch, version.version, version.manifest, version.label, format=version.format)


def is_read_at_start(path: str) -> bool:
    """Return whether engines read the file with this relative path when they start, and never again."""
    return matches(path, (*_VERBATIM, *_PROCESSORS, *_PARSED))


def next_version(applied: Order | None, held: Collection[Order], waiting: Collection[Constraint]) -> Order | None:
    """Return the version to load next among those `held` on this host, or None if none is newer than `applied`.

    That is the newest, unless a waiting request accepts an older one but not the newest. Each update goes forward, so
    requests cannot hold the engine back forever.
    """
    newer = sorted(order for order in held if applied is None or order > applied)
    if not newer:
        return None
    newest = newer[-1]
    for order in newer:
        if any(each.satisfied_by(order[1]) and not each.satisfied_by(newest[1]) for each in waiting):
            return order
    return newest


def has_passed(constraint: Constraint, applied: Order | None, head: Order | None) -> bool:
    """Whether no version that can still come satisfies `constraint`: numbers rise within an epoch."""
    if applied is None or (head is not None and head[0] > applied[0]):
        return False
    return constraint.first_from(applied[1] + 1) is None and not constraint.satisfied_by(applied[1])


def patience_s(constraint: Constraint, applied: Order | None, head: Order | None, default_s: float) -> float:
    """Return how long a request with an unsatisfied constraint waits, in seconds from its arrival.

    That is 0 if its versions have passed, and otherwise its own `wait_s`. Without one, it is `default_s`, capped at
    ANNOUNCE_S if no acceptable version is announced.
    """
    if has_passed(constraint, applied, head):
        return 0.0
    if constraint.wait_s is not None:
        return constraint.wait_s
    first = constraint.first_from(0)
    announced = head is not None and first is not None and first <= head[1]
    return default_s if announced else min(default_s, ANNOUNCE_S)


@dataclass(frozen=True, slots=True)
class Staleness:
    """How far behind a node may be and still be ready. 0 means no limit."""

    versions: int = 0
    seconds: float = 0.0

    def reason(self, lag: int, lag_s: float) -> str | None:
        """Why a node `lag` versions and `lag_s` seconds behind is not ready, or None."""
        if self.versions and lag > self.versions:
            return f"{lag} versions behind, more than max_lag_versions = {self.versions}"
        if self.seconds and lag_s > self.seconds:
            return f"behind for {lag_s:.1f} s, more than max_lag_s = {self.seconds:g}"
        return None
