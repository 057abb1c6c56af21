"""Small files are read and replaced in full, whatever each system call does."""

import errno
from unittest.mock import Mock

import pytest

from patchswarm.storage.errors import NoSpaceError
from patchswarm.storage.files import Files, read_at, read_file, remove_tree, write_file


class Trickle(Files):
    """Moves three bytes in each call."""

    def pread(self, fd, size, offset):
        return super().pread(fd, min(size, 3), offset)

    def pread_into(self, fd, out, offset):
        return super().pread_into(fd, out[:3], offset)

    def pwrite(self, fd, data, offset):
        return super().pwrite(fd, data[:3], offset)


def test_short_reads_and_writes_are_resumed(tmp_path):
    write_file(Trickle(), tmp_path / "file", b"0123456789", sync=False)
    assert read_file(Trickle(), tmp_path / "file", limit=10) == b"0123456789"
    out = bytearray(10)
    with (tmp_path / "file").open("rb") as file:
        assert read_at(Trickle(), file.fileno(), memoryview(out), 2) == 8
    assert out == b"23456789\0\0"


def test_a_file_one_byte_over_the_limit_is_not_read(tmp_path):
    (tmp_path / "file").write_bytes(bytes(11))
    with pytest.raises(ValueError, match="over the limit of 10"):
        read_file(Files(), tmp_path / "file", limit=10)


@pytest.mark.parametrize("call", ["pwrite", "truncate", "sync", "rename"])
def test_a_failed_write_leaves_only_the_old_contents(tmp_path, call):
    (path := tmp_path / "file").write_bytes(b"old")
    files = Files()
    setattr(files, call, Mock(side_effect=OSError(errno.EDQUOT, "over the quota")))
    with pytest.raises(NoSpaceError):
        write_file(files, path, b"new", sync=True)
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"old"]


def test_removing_a_tree_spares_what_its_links_lead_to(tmp_path):
    for name in "tree", "kept":
        (tmp_path / name).mkdir()
    (tmp_path / "kept" / "file").touch()
    for link in "tree/link", "link":
        (tmp_path / link).symlink_to(tmp_path / "kept")
    for name in "tree", "link":
        remove_tree(Files(), tmp_path / name)
    assert sorted(each.name for each in tmp_path.rglob("*")) == ["file", "kept"]
