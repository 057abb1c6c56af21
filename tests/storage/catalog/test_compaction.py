"""The signed log is compacted piece by piece, because malloc keeps the peak of each thread that has done it."""

import tracemalloc
from contextlib import closing

import pytest

from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire.messages import ObjectKind
from patchswarm.storage.catalog.database import Catalog, log_path
from patchswarm.storage.catalog.signed_log import SETTING, Entry, SignedLog
from patchswarm.storage.errors import CatalogError
from patchswarm.storage.files import Files


def test_a_compaction_holds_only_a_small_part_of_the_log_in_memory(tmp_path):
    objects = [(ObjectKind.STREAM, digest(b"%d" % number), bytes(1000)) for number in range(2000)]
    with closing(Catalog(tmp_path / "catalog.sqlite")) as catalog:
        log = log_path(catalog.path)
        catalog.put_objects(objects[1:])
        before = log.stat()
        tracemalloc.start()
        try:
            catalog.put_objects(objects[:1])
            peak_bytes = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
    assert log.stat().st_ino != before.st_ino, "it was compacted"
    assert peak_bytes < before.st_size / 4
    assert {(each.what, each.name, each.data) for each in SignedLog(log, Files()).read().values()} == set(objects)


def test_a_compaction_that_cannot_read_the_catalog_leaves_the_old_log_and_no_other_file(tmp_path):
    kept = Entry(SETTING, b"kept", b"value")

    def failing():
        yield Entry(SETTING, b"large", bytes(100_000))
        raise CatalogError("disk I/O error")

    with closing(SignedLog(tmp_path / "log", Files())) as log:
        log.replace([kept])
        with pytest.raises(CatalogError):
            log.replace(failing())
        assert list(log.read().values()) == [kept]
    assert list(tmp_path.iterdir()) == [log.path]


def test_a_catalog_opens_although_damage_has_put_its_last_key_out_of_order(tmp_path):
    objects = [(ObjectKind.STREAM, digest(b"%d" % number), b"record") for number in range(300)]
    with closing(Catalog(path := tmp_path / "catalog.sqlite")) as catalog:
        catalog.put_objects(objects)
        catalog.fold()
    log_path(path).unlink()
    last = max(name for _, name, _ in objects)
    path.write_bytes(path.read_bytes().replace(last, b"\0" + last[1:]))
    Catalog(path).close()
    assert len(SignedLog(log_path(path), Files()).read()) == 300
