"""Define the call with which a router holds a host at a version."""

from typing import Annotated, Final

import msgspec

from ...protocol.ids import StreamName
from .public_paths import by_field_names, use_public_paths

ROUTER_HOLD_PATH: Final = "/patchswarm/router/hold"
HELD_HEADER: Final = "X-Patchswarm-Held"
"""With "true", only a held host may answer a request, even while the others serve the same version."""
HELD_STREAM_HEADER: Final = "X-Patchswarm-Held-Stream"
"""The stream in which that host is held; by default the router's."""


class HoldRequest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """Body of POST /patchswarm/router/hold. A null `version` releases the host.

    A router of 0.5.0 refuses `stream` and `future`, so it never holds another stream instead.
    """

    host: Annotated[str, msgspec.Meta(min_length=1, max_length=200)]
    version: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)] | None
    wait_s: Annotated[float, msgspec.Meta(ge=0, le=3600)] = 0.0
    force: bool = False
    stream: StreamName | None = None
    """By default, the router's."""
    future: bool = False
    """Whether a version that is not published yet is meant."""


class HostHold(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `hold` or `release`."""

    stream: str
    host: str
    node: str
    version: int | None
    """The version at which the host is held; None after a release."""
    reached: bool
    """Whether it serves that version or, after a release, has caught up."""
    reason: str = ""
    """Why `reached` is still false."""
    also_held: tuple[str, ...] = ()
    """The other streams in which the host is held."""

    __reduce__ = by_field_names

    @property
    def headers(self) -> dict[str, str]:
        """The headers with which a router sends a request to a host that is held at this version."""
        if self.version is None:
            return {}
        return {"X-Weight-Version-Exact": str(self.version), HELD_HEADER: "true", HELD_STREAM_HEADER: self.stream}


use_public_paths(__name__)
