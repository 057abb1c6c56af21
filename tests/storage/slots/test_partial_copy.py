"""A join's copy takes disk space only if all of it fits."""

import pytest
from support.streams import flip, manifest_of, read_tree

from patchswarm.protocol.dtypes import Kind
from patchswarm.protocol.ids import digest
from patchswarm.protocol.wire.layout import BLOCK_BYTES, File, Layout, Region, Role
from patchswarm.storage import block_table
from patchswarm.storage.errors import NoSpaceError
from patchswarm.storage.files import Files
from patchswarm.storage.slots import partial_copy
from patchswarm.storage.slots.partial_copy import PartialCopy


def test_a_copy_that_does_not_fit_takes_nothing_and_one_that_resumes_needs_nothing(tmp_path, monkeypatch):
    layout = Layout(tuple(File(name, (Region(Role.TENSOR, Kind.U8, 1000, name, "U8", (1000,)),)) for name in "ab"))
    copy, free = PartialCopy(tmp_path, 1), iter((1999, 2000, 0))
    monkeypatch.setattr(Files, "free_bytes", lambda *_: next(free))
    with pytest.raises(NoSpaceError, match="has 1999 bytes free and needs 2000"):
        copy.open(bytes(32), layout, bytes(64))
    assert not list(tmp_path.iterdir())
    for _ in range(2):
        copy.open(bytes(32), layout, bytes(64))
        copy.close()
        assert [(tmp_path / name).stat().st_size for name in "ab"] == [1000, 1000]


OLD = {"a": b"same", "b": b"old", "c": b"gone"}
NEW = {"0": b"added", "a": b"same", "b": b"new"}


def version(number, tree):
    """The manifest, layout and digest table of files of one block each."""
    files = (File(name, (Region(Role.BLOB, Kind.BYTES, len(data)),)) for name, data in tree.items())
    return manifest_of(number), Layout(tuple(files)), b"".join(map(digest, tree.values()))


@pytest.fixture
def copy(tmp_path):
    made = PartialCopy(tmp_path, 1)
    made.open(*version(1, OLD))
    for block, data in enumerate(OLD.values()):
        made.write(block, data)
    yield made
    made.close()


def test_a_damaged_block_goes_to_no_peer_and_counts_as_missing_once_verified(copy):
    assert copy.verify()
    flip(copy.directory / "b", -1)
    assert [copy.block(copy.manifest, block, copy.digests) for block in range(4)] == [b"same", None, b"gone", None]
    assert not copy.verify()
    assert copy.missing(9) == [1]


def test_a_new_target_keeps_each_block_under_the_version_that_it_matches(copy):
    copy.open(*version(2, NEW))
    assert (copy.missing(9), copy.held_at(manifest_of(2)), copy.held_at(manifest_of(1))) == ([0], [1], [2])
    assert [copy.read(manifest_of(2), file, 0, 9) for file in range(3)] == [None, b"same", None]
    copy.write(0, NEW["0"])
    assert not copy.verify()
    copy.write(2, NEW["b"])
    assert copy.verify()
    copy.detach()
    assert read_tree(copy.directory) == NEW
    assert sorted(path.name for path in copy.directory.iterdir()) == list(NEW)


def test_an_overwritten_block_is_given_out_only_while_it_is_set_aside(copy):
    old = copy.manifest, 1, copy.digests
    copy.open(*version(2, NEW))
    copy.set_aside([2])
    copy.write(2, NEW["b"])
    assert copy.block(*old) == b"old"
    copy.release(lambda _: False)
    assert copy.block(*old) is None


def test_a_restart_finds_the_intact_blocks_of_each_version_by_their_hashes(copy):
    copy.open(*version(2, NEW))
    copy.close()
    flip(copy.directory / "a", 0)
    assert copy.saved_versions() == [manifest_of(1), manifest_of(2)]
    copy.open(*version(2, NEW))
    copy.recognize(*version(1, OLD))
    assert (copy.missing(9), copy.held_at(manifest_of(1))) == ([0, 1], [2])


def test_consecutive_blocks_of_a_file_are_written_in_one_call(tmp_path, monkeypatch):
    sizes = {"a": 3 * BLOCK_BYTES + 5, "b": BLOCK_BYTES + 1}
    layout = Layout(tuple(File(name, (Region(Role.BLOB, Kind.BYTES, size),)) for name, size in sizes.items()))
    blocks = [bytes([number + 1]) * size for number, (_, _, size) in enumerate(layout.blocks())]
    copy, calls = PartialCopy(tmp_path, 1), []
    monkeypatch.setattr(partial_copy, "prefault", lambda _, size: calls.append(size))
    monkeypatch.setattr(block_table, "COPIED_BLOCKS", 2)
    copy.open(manifest_of(1), layout, b"".join(map(digest, blocks)))
    copy.write_all({number: blocks[number] for number in (5, 0, 2, 3, 4)})
    assert (calls, copy.missing(9)) == ([BLOCK_BYTES, BLOCK_BYTES + 5, BLOCK_BYTES + 1], [1])
    copy.write_all(dict(enumerate(blocks[:3])))
    assert calls[3:] == [2 * BLOCK_BYTES, BLOCK_BYTES]
    assert copy.verify()
    copy.close()
