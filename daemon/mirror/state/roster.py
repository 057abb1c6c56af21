"""Remember each member's key until its membership ends, so that the head can encrypt its address to it.

Gossip forgets a silent node after a day, and a backup has no node records. The functions block.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import msgspec

from ....protocol.gossip.membership import Member, Members
from ....protocol.ids import Key
from ...config.home import Home, write_private

MAX_MEMBERS: Final = 100_000
"""Beyond this, the memberships that end first are forgotten. 1,000 hosts that are replaced daily make 90,000."""
_FILE: Final = "members.roster"

Roster = dict[bytes, dict[Key, int]]
"""The end of each membership, by issuing key (empty for the CA) and node key. No issuing key is ever removed."""


def stored(home: Home) -> bytes:
    """Return the encoded roster. Raises OSError."""
    try:
        return (home.invites / _FILE).read_bytes()
    except FileNotFoundError:
        return b""


def decode(data: bytes) -> Roster:
    """Return a roster. A damaged one is empty, and gossip fills it again."""
    try:
        return msgspec.msgpack.decode(data, type=Roster)
    except msgspec.DecodeError:
        return {}


def remaining(roster: Roster, members: Members) -> list[bytes]:
    """Return the keys of the nodes that are still members, the most recently certified first."""
    return [key for end, issuer, key in _latest(roster) if not members.ended(Member(key, end, issuer or None))]


def update(home: Home, added: Iterable[Roster], removed: Iterable[Member] = (), now_s: int = 0) -> None:
    """Change the roster durably, and drop what has expired. Hold the barrier's lock. Raises HomeError and OSError."""
    roster = decode(before := stored(home))
    for issuer, ends in (item for each in added for item in each.items()):
        known = roster.setdefault(issuer, {})
        known |= {key: end for key, end in ends.items() if end > known.get(key, 0)}
    gone = {(each.not_after, each.issuer or b"", each.node_key) for each in removed}
    kept: Roster = {issuer: {} for issuer in roster}
    for end, issuer, key in _latest(roster):
        if end > now_s and (end, issuer, key) not in gone:
            kept[issuer][key] = end
    if (data := msgspec.msgpack.encode(kept)) != before:
        home.invites.mkdir(mode=0o700, exist_ok=True)
        write_private(home.invites / _FILE, data)


def _latest(roster: Roster) -> list[tuple[int, bytes, bytes]]:
    entries = [(end, issuer, key) for issuer, ends in roster.items() for key, end in ends.items()]
    return sorted(entries, reverse=True)[:MAX_MEMBERS]
