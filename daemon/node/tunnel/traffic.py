"""Define what is measured of a tunnel."""

from __future__ import annotations

import msgspec


class Traffic(msgspec.Struct, frozen=True):
    """What one end of a tunnel has carried since the tunnel opened."""

    round_trip_s: float | None = None
    """The shortest of the last minute, which leaves out the time in queues."""
    sent_bytes: int = 0
    received_bytes: int = 0
    wire_sent_bytes: int = 0
    """The bytes after compression, with the tunnel's own frames but without TLS and TCP."""
    wire_received_bytes: int = 0

    def plus(self, other: Traffic) -> Traffic:
        """Return the bytes of both, with this one's round trip."""
        pairs = zip(msgspec.structs.astuple(self)[1:], msgspec.structs.astuple(other)[1:], strict=True)
        return Traffic(self.round_trip_s, *map(sum, pairs))
