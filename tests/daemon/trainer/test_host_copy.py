"""A background publish's copy in RAM holds exactly the bytes of its own step, also when it moves to the disk."""

import errno
import os
from unittest import mock

import pytest

from patchswarm.daemon.trainer import host_copy


@pytest.fixture
def copy(monkeypatch):
    monkeypatch.setattr(host_copy, "free_memory_bytes", lambda: 1 << 40)
    monkeypatch.setattr(host_copy, "_watch", lambda _: None)
    yield (made := host_copy.HostCopy())
    made.free()


def fill(copy, files):
    with copy.filling(None):
        for path, data in files.items():
            fd = copy.open_write(draft := path.with_suffix(".draft"))
            for offset in reversed(range(0, len(data), 4)):
                copy.pwrite(fd, memoryview(data[offset : offset + 4]), offset)
            os.close(fd)
            copy.rename(draft, path)


def test_reused_memory_shows_nothing_of_an_earlier_step(copy, tmp_path):
    for step, size in enumerate((8, 8, 7, 9, 1)):
        copy.discard()
        fill(copy, {(path := tmp_path / str(step)): (data := bytes(range(step, step + size)))})
        assert (os.pread(copy.descriptor(path), 99, 0), path.read_bytes()) == (data, b"")


def test_a_spill_to_a_full_disk_loses_nothing_and_can_be_repeated(copy, tmp_path):
    def save_only_the_first(memory, path):
        if path.name == "b":
            raise OSError(errno.ENOSPC, "full")
        save(memory, path)

    files, save = {tmp_path / "a": b"first file", tmp_path / "b": b"second"}, host_copy._Memory.save
    fill(copy, files)
    with mock.patch.object(host_copy._Memory, "save", save_only_the_first), pytest.raises(OSError, match="full"):
        copy.spill()
    assert (copy.is_in_ram, [path.read_bytes() for path in files]) == (True, [b"", b""])
    copy.spill()
    assert (copy.is_in_ram, {path: path.read_bytes() for path in files}) == (False, files)


def test_a_copy_that_runs_out_of_ram_halfway_is_whole_on_the_disk(copy, tmp_path, monkeypatch):
    monkeypatch.setattr(host_copy, "_CHECK_BYTES", 4)
    monkeypatch.setattr(host_copy, "has_room", lambda size_bytes, *_: size_bytes < 16)
    fill(copy, files := {tmp_path / "a": b"12345678", tmp_path / "b": b"abcdefghijkl"})
    assert (copy.is_in_ram, {path: path.read_bytes() for path in files}) == (False, files)


def test_a_daemon_that_still_has_a_freed_copy_reads_nothing_from_it(copy, tmp_path):
    fill(copy, {tmp_path / "a": b"weights"})
    with os.fdopen(copy.open_read(tmp_path / "a"), "rb") as lent:
        copy.free()
        assert os.pread(lent.fileno(), 99, 0) == b""
