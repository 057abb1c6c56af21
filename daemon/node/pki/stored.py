"""Read the signed records in a home without asking its daemon."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterable, Iterator
from typing import Any

from ....protocol.errors import ProtocolError
from ....protocol.gossip.state import Gossip
from ....protocol.wire.messages import ObjectKind
from ....storage import lookup
from ....storage.catalog.database import Catalog
from ....storage.errors import StorageError
from ...config.home import Home
from ...errors import HomeError
from .identity import Identity


def stored_gossip(own: Identity, catalog: Catalog, *also: ObjectKind) -> Gossip:
    """Return the catalog's verified stream records, node records and revocations, and the kinds in `also`."""
    return _verified(own, ((kind, data) for kind, _, data in catalog.objects()), *also)


def read_gossip(own: Identity, home: Home, *also: ObjectKind) -> Gossip:
    """Return what `stored_gossip` does. The daemon may be running."""
    return _verified(own, query(home, "SELECT kind, data FROM objects"), *also)


def query(home: Home, statement: str, *values: object) -> list[Any]:
    """Read rows from the catalog. Unlike `open_catalog`, this never rewrites a running daemon's signed log."""
    if not lookup.exists(home.catalog):
        return []
    try:
        with contextlib.closing(sqlite3.connect(home.catalog)) as database:
            return database.execute(statement, values).fetchall()
    except sqlite3.Error as error:
        raise HomeError(f"{home.catalog}: {error}; restart the daemon, which repairs it") from None


def _verified(own: Identity, objects: Iterable[tuple[int, bytes]], *also: ObjectKind) -> Gossip:
    gossip = Gossip(own.ca_public_key)
    gossip.wants_expired = lambda _: True  # the daemon has kept only those that it needs
    for kind, data in sorted(objects, key=lambda item: item[0]):
        if kind in (ObjectKind.STREAM, ObjectKind.NODE, ObjectKind.REVOCATION, *also):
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
