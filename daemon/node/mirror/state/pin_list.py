"""List the pins of a head's mirror, in a form that can be merged with any earlier or later list."""

from __future__ import annotations

from typing import Final

import msgspec

from .....storage.pins import VersionId
from .pin_objects import prefix_of

PINS: Final = "mirrored pins"
"""The catalog's key for the list."""
_MAX_DROPPED: Final = 10_000


class PinList(msgspec.Struct, frozen=True):
    """Each pin with the key of its objects. No key is used twice, so a dropped one stays dropped."""

    keys: tuple[tuple[VersionId, bytes], ...] = ()
    dropped: tuple[str, ...] = ()
    """The prefixes of the only objects that may be deleted."""

    @classmethod
    def decode(cls, data: bytes | None) -> PinList:
        """Read the catalog's value."""
        return msgspec.json.decode(data or b"{}", type=cls)

    def encode(self) -> bytes:
        """Return the catalog's value."""
        return msgspec.json.encode(self)

    def merged(self, other: PinList) -> PinList:
        """Return the union of two lists. If a pin has two keys, the key in `other` wins."""
        dropped = dict.fromkeys((*self.dropped, *other.dropped))
        keys = {pin: key for pin, key in (*self.keys, *other.keys) if prefix_of(key) not in dropped}
        return PinList(tuple(keys.items()), tuple(dropped)[-_MAX_DROPPED:])
