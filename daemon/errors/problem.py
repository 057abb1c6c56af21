"""Define the document in which the HTTP API reports an error."""

from __future__ import annotations

from typing import Any, Final

import msgspec

PROBLEM_PREFIX: Final = "urn:patchswarm:problem:"
"""What every problem's `type` starts with. The error's slug follows."""


class Problem(msgspec.Struct, frozen=True, kw_only=True):
    """What went wrong (RFC 9457, application/problem+json). `remedy` and `context` are our extension members."""

    type: str
    title: str
    status: int
    detail: str
    remedy: str = ""
    """What to do about it; "" where the detail says it."""
    context: dict[str, Any] = {}

    @property
    def slug(self) -> str:
        """The last word of `type`, stable for programs."""
        return self.type.removeprefix(PROBLEM_PREFIX)
