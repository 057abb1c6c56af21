"""Remember each member's key until its membership ends, so that the head can encrypt its address to it.

Gossip forgets a silent node after a day, and a backup has no node records. All of this blocks.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import Final

import msgspec

from .....protocol.gossip.membership import Member, Members
from .....protocol.ids import Key
from ....config.home import Home, write_private
from ....errors import HomeError

MAX_MEMBERS: Final = 100_000
"""Beyond this, the memberships that end first are forgotten. Replacing 1,000 hosts daily leaves 90,000 valid."""
_KEPT_S: Final = 35 * 24 * 3600  # an expired member is remembered until the last shared key that it had has ended
PATH: Final = "invites/members.roster"

Roster = dict[bytes, dict[Key, int]]
"""The end of each membership, by issuing key (empty for the CA) and node key. No issuing key is ever removed."""


class RosterFile:
    """Holds the encoded member list in `data`, so that it reaches the mirror even if the disk is full."""

    def __init__(self, home: Home) -> None:
        self._path = home.root / PATH
        self.data = b""
        with contextlib.suppress(OSError):  # the mirror and gossip fill it again
            self.data = self._path.read_bytes()

    def update(self, added: Iterable[Roster], removed: Iterable[Member] = (), now_s: int = 0) -> None:
        """Change the member list, and drop the memberships that expired long ago."""
        roster = decode(self.data)
        for issuer, ends in (item for each in added for item in each.items()):
            known = roster.setdefault(issuer, {})
            known |= {key: end for key, end in ends.items() if end > known.get(key, 0)}
        for each in removed:
            if (known := roster.get(each.issuer or b"", {})).get(each.node_key) == each.not_after:
                del known[each.node_key]
        if (data := encode(roster, now_s=now_s)) != self.data:
            self.data = data
            with contextlib.suppress(HomeError, OSError):  # the next start reads the mirror's
                self._path.parent.mkdir(mode=0o700, exist_ok=True)
                write_private(self._path, data)


def encode(roster: Roster, most: int = MAX_MEMBERS, now_s: int = 0) -> bytes:
    """Return all issuing keys, and the `most` memberships that end last."""
    kept: Roster = {issuer: {} for issuer in roster}
    for end, issuer, key in _latest(roster)[:most]:
        if end + _KEPT_S > now_s:
            kept[issuer][key] = end
    return msgspec.msgpack.encode(kept)


def decode(data: bytes) -> Roster:
    """Decode a member list. A damaged one reads as empty, and gossip fills it again."""
    try:
        return msgspec.msgpack.decode(data, type=Roster)
    except msgspec.DecodeError:
        return {}


def remaining(roster: Roster, members: Members) -> list[bytes]:
    """Return the keys of the nodes that are still members, the most recently certified first."""
    return [key for end, issuer, key in _latest(roster) if not members.ended(Member(key, end, issuer or None))]


def _latest(roster: Roster) -> list[tuple[int, bytes, bytes]]:
    entries = [(end, issuer, key) for issuer, ends in roster.items() for key, end in ends.items()]
    return sorted(entries, reverse=True)
