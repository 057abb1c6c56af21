"""Compare an engine's release with the range that the plugin supports."""

from __future__ import annotations

import re
from dataclasses import dataclass


def numbers(release: str) -> tuple[int, ...]:
    """Return the leading numbers of a release, or () for a build from source that knows no tag, such as 0.1.dev7."""
    found = re.match(r"(\d{1,9})\.(\d{1,9})\.(\d{1,9})", release)
    parts = tuple(map(int, found.groups())) if found else ()
    return parts if any(parts) else ()


@dataclass(frozen=True)
class ReleaseRange:
    """The releases from `first` to `last` with their patch releases. An unknown release is neither older nor newer."""

    engine: str
    first: tuple[int, ...]
    last: tuple[int, ...] = ()
    """Empty for an open range."""

    def __str__(self) -> str:
        first, last = (".".join(map(str, each)) for each in (self.first, self.last))
        return f"{self.engine} {first} to {last}" if last else f"{self.engine} {first} or later"

    def too_old(self, release: str) -> str:
        """Return a sentence if the release precedes the range, or else "". A build from source may have a stale tag."""
        is_older = () < numbers(release) < self.first and ".dev" not in release
        return f"the plugin supports {self}, not {release}" if is_older else ""

    def is_newer(self, release: str) -> bool:
        """Return whether the release follows the range."""
        return numbers(release)[: len(self.last)] > self.last
