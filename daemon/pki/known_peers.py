"""Keep peer addresses from enrollment or a backup, so that a node's first start does not depend on its seeds."""

from __future__ import annotations

from typing import Final

import msgspec

from ...storage.catalog.database import Catalog

_KEY: Final = "enrollment peers"


def store_peers(catalog: Catalog, addresses: tuple[str, ...]) -> None:
    """Store the addresses durably."""
    catalog.put(_KEY, msgspec.json.encode(addresses))


def stored_peers(catalog: Catalog) -> tuple[str, ...]:
    """Return the stored addresses."""
    return msgspec.json.decode(catalog.get(_KEY) or b"[]", type=tuple[str, ...])
