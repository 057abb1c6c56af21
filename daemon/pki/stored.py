"""Read the signed records in a home while its daemon is stopped."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from ...protocol.errors import ProtocolError
from ...protocol.gossip.state import Gossip
from ...protocol.wire.messages import ObjectKind
from ...storage.catalog.database import Catalog
from ...storage.errors import StorageError
from ..errors import HomeError
from ..home import Home
from .identity import Identity


def stored_gossip(own: Identity, catalog: Catalog) -> Gossip:
    """What the catalog holds, verified."""
    gossip = Gossip(own.ca_public_key)
    for kind, _, data in sorted(catalog.objects(), key=lambda item: item[0]):
        if kind in (ObjectKind.STREAM, ObjectKind.NODE):
            with contextlib.suppress(ProtocolError):  # the daemon tells of damaged ones
                gossip.learn(kind, data)
    return gossip


@contextlib.contextmanager
def open_catalog(home: Home) -> Iterator[Catalog]:
    """Open the home's catalog. Raises HomeError if it cannot be read or written."""
    try:
        with contextlib.closing(Catalog(home.catalog)) as catalog:
            yield catalog
    except StorageError as error:
        raise HomeError(str(error)) from None
