"""The query parameters of GET /readyz."""

from __future__ import annotations

from typing import Annotated

import msgspec

from ....protocol.errors import MessageError
from ....protocol.ids import check_stream_name


class ReadinessQuery(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """What a readiness probe requires. Every limit that is given must hold; without one, no lag is tolerated."""

    stream: str = ""
    """Comma-separated names of the required streams. Default: every followed stream that has a version."""
    max_lag: Annotated[int, msgspec.Meta(ge=0)] | None = None
    """Versions that the node may be behind."""
    max_lag_s: Annotated[float, msgspec.Meta(ge=0)] | None = None
    """Seconds that the node may be behind."""

    def __post_init__(self) -> None:
        try:
            for name in self.streams:
                check_stream_name(name)
        except MessageError as error:
            raise ValueError(str(error)) from None

    @property
    def streams(self) -> list[str]:
        """The names in `stream`."""
        return self.stream.replace(",", " ").split()

    def tolerates(self, lag: int, lag_s: float) -> bool:
        """Return whether a node that is `lag` versions and `lag_s` seconds behind is ready."""
        if self.max_lag_s is None:
            return lag <= (self.max_lag or 0)
        return lag == 0 or (lag_s < self.max_lag_s and (self.max_lag is None or lag <= self.max_lag))
