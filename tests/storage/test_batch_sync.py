"""A patch's chunks are flushed together, and chunks that another process deleted are noticed."""

import shutil
import threading

import pytest
from support.timing import PATIENCE_S

from patchswarm.storage import batch_sync
from patchswarm.storage.chunk_store import ChunkStore
from patchswarm.storage.errors import ChunkMissingError
from patchswarm.storage.files import Files

pytestmark = pytest.mark.real_sync


@pytest.fixture
def store(tmp_path):
    store = ChunkStore(tmp_path / "chunks")
    for number in range(40):
        store.add(bytes([number]) * 100)
    return store


def test_a_quiet_file_system_is_flushed_once(store, monkeypatch):
    calls = []
    monkeypatch.setattr(batch_sync, "_syncfs_is_cheap", lambda *_: True)
    monkeypatch.setattr(Files, "sync", lambda _, fd: calls.append(fd))
    store.sync(store.names())
    assert len(calls) == 1


def test_on_a_busy_file_system_every_file_and_directory_is_flushed_concurrently(store, monkeypatch):
    inodes, overlapping = set(), threading.Event()

    def sync(files, fd):
        inodes.add(files.fstat(fd).st_ino)
        if len(inodes) >= 8:
            overlapping.set()
        assert overlapping.wait(PATIENCE_S)

    monkeypatch.setattr(batch_sync, "_syncfs_is_cheap", lambda *_: False)
    monkeypatch.setattr(Files, "sync", sync)
    store.sync(store.names())
    assert inodes == {path.stat().st_ino for path in (store.root, *store.root.rglob("*"))}


@pytest.mark.parametrize("cheap", [False, True])
def test_a_deleted_chunk_fails_the_flush_and_is_reported_once(store, monkeypatch, cheap):
    monkeypatch.setattr(batch_sync, "_syncfs_is_cheap", lambda *_: cheap)
    name = store.names()[20]
    next(store.root.rglob(name.hex())).unlink()
    with pytest.raises(ChunkMissingError, match="deleted"):
        store.sync(store.names())
    assert (store.take_lost(), store.take_lost(), store.has(name)) == ([name], [], False)


def test_a_deleted_store_takes_the_same_chunk_again(store):
    shutil.rmtree(store.root)
    assert store.get(store.add(bytes(100))) == bytes(100)
    assert (len(store.take_lost()), store.total_bytes) == (39, 100)
