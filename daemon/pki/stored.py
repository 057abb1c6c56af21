"""Read the signed records in a home without asking its daemon."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator

from ...protocol.errors import ProtocolError
from ...protocol.gossip.state import Gossip
from ...protocol.wire.messages import ObjectKind
from ...storage.catalog.database import Catalog, log_path
from ...storage.catalog.signed_log import SignedLog
from ...storage.errors import StorageError
from ...storage.files import Files
from ..errors import HomeError
from ..home import Home
from .identity import Identity


def stored_gossip(own: Identity, catalog: Catalog) -> Gossip:
    """What the catalog holds, verified."""
    return _verified(own, ((kind, data) for kind, _, data in catalog.objects()))


def logged_gossip(own: Identity, home: Home) -> Gossip:
    """Return the verified records in the signed log. This only reads, so the daemon may be running."""
    try:
        entries = SignedLog(log_path(home.catalog), Files()).read()
    except StorageError as error:
        raise HomeError(str(error)) from None
    return _verified(own, ((entry.what, entry.data) for entry in entries.values()))


def _verified(own: Identity, objects: Iterable[tuple[int, bytes]]) -> Gossip:
    gossip = Gossip(own.ca_public_key)
    for kind, data in sorted(objects, key=lambda item: item[0]):
        if kind in (ObjectKind.STREAM, ObjectKind.NODE, ObjectKind.REVOCATION):
            with contextlib.suppress(ProtocolError):  # the daemon reports damaged records
                gossip.learn(ObjectKind(kind), data)
    return gossip


@contextlib.contextmanager
def open_catalog(home: Home) -> Iterator[Catalog]:
    """Open the home's catalog. Raises HomeError if it cannot be read or written."""
    try:
        with contextlib.closing(Catalog(home.catalog)) as catalog:
            yield catalog
    except StorageError as error:
        raise HomeError(str(error)) from None
