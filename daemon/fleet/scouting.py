"""Scouting: what gets lost of the first words to a peer tells whether the path loses packets, before chunks have to.

Nodes say little, but each word is a packet of its own: there are more of them than of the padding that warms lanes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from .congestion import Congestion, Reading

SCOUT_S: Final = 0.25
"""Between two looks: a round trip between continents."""

FIRST_PACKETS: Final = 300
"""Only so many count: in hours of words any path loses a few."""


async def scout(read: Callable[[], Reading | None], congestion: Congestion, found: Callable[[], object]) -> None:
    """Watch the first packets of a connection; `read()` is what the kernel says of it.

    Calls `found` when they have shown that packets get lost on paths from here. Ends with the connection, or when
    chunks are asked for: full links lose packets, too.
    """
    uplink = congestion.uplink
    before = read()
    while before is not None and uplink.is_quiet and not before.is_near and before.sent_packets < FIRST_PACKETS:
        await asyncio.sleep(SCOUT_S)
        now = read()
        if now is None or not uplink.is_quiet:
            return
        was_lossy = uplink.is_lossy
        before = congestion.look(before, now)
        if uplink.is_lossy and not was_lossy:
            found()
