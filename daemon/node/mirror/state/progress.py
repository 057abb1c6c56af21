"""Record in the catalog how a home's state relates to its copy in the mirror."""

from __future__ import annotations

from typing import Final

import msgspec

from .....storage.catalog.database import Catalog

_KEY: Final = "mirrored state"


class Progress(msgspec.Struct, frozen=True):
    """How far a home has read and written the mirror's state. Its methods raise StorageError."""

    stamp: tuple[int, int] = (0, 0)
    """The (term, serial) of the latest mirrored state that this home, and so any new backup of it, includes."""
    backup_invites: frozenset[str] | None = None
    """From a restore until the mirror has been read, the IDs of the invites that may be out of date."""
    kept: frozenset[str] = frozenset()
    """The settings that commands have changed between a restore and the first read of the mirror."""
    found_none: bool = False
    """Whether the mirror had no state at that first read. One may yet appear, as when a directory is mounted late."""
    backup_stamp: tuple[int, int] = (0, 0)
    """The home's `stamp` when `found_none` was set. A state that appears afterwards is merged only if it is newer."""

    @classmethod
    def of(cls, catalog: Catalog) -> Progress:
        """Return a home's progress."""
        return msgspec.json.decode(catalog.get(_KEY) or b"{}", type=cls)

    def store(self, catalog: Catalog) -> None:
        """Replace it durably."""
        catalog.put(_KEY, msgspec.json.encode(self, order="deterministic"))
