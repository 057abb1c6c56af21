"""One flipped bit changes a value's type, and SQLite's own check accepts the file."""

import sqlite3
from contextlib import closing

import pytest

from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.storage.catalog.database import Catalog, LeaseRow, Mark, log_path
from patchswarm.storage.catalog.signed_log import SETTING, SignedLog
from patchswarm.storage.files import Files
from patchswarm.storage.recovery import open_catalog

OBJECTS = {(kind, digest(kind.name.encode()), b"\xff record") for kind in (ObjectKind.STREAM, ObjectKind.NODE)}
MARK = Mark(2, 7, digest(b"manifest"))
LEASE = LeaseRow("lease", "qwen", *MARK, 100.0, 1, b"\xff boot")
TEXTS = "marks.stream", "settings.key", "leases.id", "leases.stream"
BLOBS = "objects.digest", "objects.data", "marks.manifest", "settings.value", "leases.manifest", "leases.boot"


def after(folder, changes):
    """Return what a catalog holds after this damage, and the report of its rebuild."""
    with closing(Catalog(path := folder / "catalog.sqlite")) as catalog:
        catalog.put_objects(OBJECTS)
        catalog.raise_mark("qwen", *MARK)
        catalog.put("key", b"\xff value")
        catalog.put_lease(LEASE)
    with closing(sqlite3.connect(path)) as database:
        database.executescript(changes)
    catalog, rebuilt = open_catalog(path, folder / "slots")
    with closing(catalog):
        return (set(catalog.objects()), catalog.marks(), catalog.get("key"), catalog.leases("qwen")), rebuilt


@pytest.mark.parametrize("place", TEXTS + BLOBS)
def test_the_catalog_is_rebuilt_and_loses_nothing(tmp_path, place):
    (table, column), kind = place.split("."), "BLOB" if place in TEXTS else "TEXT"
    found, rebuilt = after(tmp_path, f"UPDATE {table} SET {column} = CAST({column} AS {kind})")
    assert found == (OBJECTS, {"qwen": MARK}, b"\xff value", [LEASE])
    assert rebuilt
    logged = SignedLog(log_path(tmp_path / "catalog.sqlite"), Files()).read().values()
    signed = {each for each in OBJECTS if each[0] is not ObjectKind.NODE}
    assert {(each.what, each.name, each.data) for each in logged} == {*signed, (SETTING, b"key", b"\xff value")}


@pytest.mark.parametrize(
    "damage",
    [
        "manifest = 1",
        "boot = 1",
        "id = CAST(x'e1' AS TEXT)",
        "epoch = ''",
        "version = ''",
        "expires_at = ''",
        "state = ''",
    ],
)
def test_a_lease_that_cannot_be_read_counts_as_lost(tmp_path, damage):
    found, rebuilt = after(tmp_path, f"UPDATE leases SET {damage}")
    assert (found, rebuilt.leases_lost) == ((OBJECTS, {"qwen": MARK}, b"\xff value", []), True)


@pytest.mark.parametrize("number", [32, 10**15])
def test_a_number_is_not_taken_for_that_many_zeros(tmp_path, number):
    changes = f"UPDATE objects SET data = {number}; UPDATE marks SET manifest = {number}"
    (objects, marks, *_), _ = after(tmp_path, changes)
    assert (objects, marks) == ({each for each in OBJECTS if each[0] is not ObjectKind.NODE}, {})


@pytest.mark.parametrize("column", ["epoch", "version"])
def test_a_mark_without_a_number_is_left_to_the_slots(tmp_path, column):
    found, _ = after(tmp_path, f"UPDATE marks SET {column} = ''")
    assert found == (OBJECTS, {}, b"\xff value", [LEASE])


def test_a_record_without_a_kind_comes_back_from_the_signed_log(tmp_path):
    (objects, *_), _ = after(tmp_path, "UPDATE objects SET kind = ''")
    assert objects == {each for each in OBJECTS if each[0] is not ObjectKind.NODE}
