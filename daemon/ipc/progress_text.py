"""Describe a stream's progress in the same words for `serve` and `status`."""

from __future__ import annotations

import math
from typing import Final

from ..config.units import format_duration, format_size
from .schemas import Progress

_DOING: Final = {"verify": "verifying", "build": "building the files of"}


def describe_progress(progress: Progress, latest: int = 0) -> str:
    """Say what is being done and how far it has come. `latest` is named if it is a later version."""
    version = f"version {progress.version}" + (f" on the way to version {latest}" if latest > progress.version else "")
    doing, total = _DOING.get(progress.stage, "fetching"), format_size(progress.total_bytes)
    if progress.stage == "fetch" and progress.done_bytes >= progress.total_bytes:
        return f"finishing and verifying the files of {version}: all {total} are here"
    if progress.stage == "build" and not progress.done_bytes:
        return f"{doing} {version}"
    facts = f"{format_size(progress.done_bytes)} of {total}", describe_pace(progress)
    return f"{doing} {version}: {', '.join(filter(None, facts))}"


def describe_pace(progress: Progress) -> str:
    """Give the rate and the time left, or the length of a stall. Returns "" if neither is known."""
    if progress.stalled_s:
        return f"no progress for {_time(progress.stalled_s)}"
    if not progress.bytes_per_s or progress.left_s is None:
        return ""
    return f"{format_size(progress.bytes_per_s)}/s, about {_time(progress.left_s)} left"


def _time(seconds: float) -> str:
    return format_duration(math.ceil(seconds))
