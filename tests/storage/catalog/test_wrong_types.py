"""One flipped bit turns bytes into text, or text into bytes, and SQLite's own check accepts the file."""

import sqlite3
from contextlib import closing

import pytest

from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.storage.catalog.database import Catalog, LeaseRow, Mark
from patchswarm.storage.recovery import open_catalog

OBJECTS = {(kind, digest(kind.name.encode()), b"\xff record") for kind in (ObjectKind.STREAM, ObjectKind.NODE)}
MARK = Mark(2, 7, digest(b"manifest"))
LEASE = LeaseRow("lease", "qwen", *MARK, 100.0, 1, b"\xff boot")
TEXTS = "marks.stream", "settings.key", "leases.id", "leases.stream"
BLOBS = "objects.digest", "objects.data", "marks.manifest", "settings.value", "leases.manifest", "leases.boot"


def filled(path):
    with closing(Catalog(path)) as catalog:
        catalog.put_objects(OBJECTS)
        catalog.raise_mark("qwen", *MARK)
        catalog.put("key", b"\xff value")
        catalog.put_lease(LEASE)
    return path


def contents(catalog):
    return set(catalog.objects()), catalog.marks(), catalog.get("key"), catalog.leases("qwen")


@pytest.mark.parametrize("place", TEXTS + BLOBS)
def test_the_catalog_is_rebuilt_and_loses_nothing(tmp_path, place):
    path, (table, column) = filled(tmp_path / "catalog.sqlite"), place.split(".")
    with closing(sqlite3.connect(path)) as database, database:
        database.execute(f"UPDATE {table} SET {column} = CAST({column} AS {'BLOB' if place in TEXTS else 'TEXT'})")
    catalog, rebuilt = open_catalog(path, tmp_path / "slots")
    with closing(catalog):
        assert contents(catalog) == (OBJECTS, {"qwen": MARK}, b"\xff value", [LEASE])
    assert rebuilt


@pytest.mark.parametrize("column", ["manifest", "boot"])
def test_a_lease_with_a_number_for_bytes_counts_as_lost(tmp_path, column):
    with closing(sqlite3.connect(path := filled(tmp_path / "catalog.sqlite"))) as database, database:
        database.execute(f"UPDATE leases SET {column} = 1")
    catalog, rebuilt = open_catalog(path, tmp_path / "slots")
    with closing(catalog):
        assert contents(catalog) == (OBJECTS, {"qwen": MARK}, b"\xff value", [])
    assert rebuilt.leases_lost
