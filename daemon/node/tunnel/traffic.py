"""Define what is measured of a tunnel."""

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
