"""A share can be read as pieces of its version, and several shares can be verified together."""

import numpy as np
import pytest
from support.ranks.socket_ranks import LAYOUT

from patchswarm.protocol.ids import digest
from patchswarm.protocol.sharding.block_hashes import BlockHasher
from patchswarm.protocol.wire.layout import BLOCK_BYTES
from patchswarm.storage.files import Files
from patchswarm.storage.shares import parent_draft
from patchswarm.storage.shares.baseline import Baseline, State
from patchswarm.storage.shares.batches import BatchLayout
from patchswarm.storage.shares.pieces import ExtentIndex, ShareReader, checksum


def test_the_extent_index_keeps_its_format():
    golden = bytes.fromhex("9291a161c420 0000400000000000 0600000000000000 0000000000000000 0800000000000000")
    assert ExtentIndex(["a"], np.array([(BLOCK_BYTES, 6, 0, 8)])).encode() == golden
    assert ExtentIndex.decode(golden).within(BLOCK_BYTES + 2, 10) == [(0, 4, "a", 10)]


@pytest.mark.parametrize(
    ("damaged", "expected"),
    [("nothing", [(0, b"cd"), (2, b"WXYZ"), (8, b"e")]), ("data/a", [(2, b"WXYZ")]), ("state/extents-*", None)],
)
def test_only_intact_pieces_are_read_after_a_restart(tmp_path, damaged, expected):
    folders, batches = (tmp_path / "state", tmp_path / "data"), {"a": b"abcdefgh", "b": b"WXYZ"}
    baseline = Baseline(*folders)
    baseline.rewind(b"")
    for key, data in batches.items():
        baseline.store(key, np.frombuffer(data, np.uint8))
    index = ExtentIndex(["a", "b"], np.array([(0, 4, 0, 0), (10, 4, 0, 4), (4, 4, 1, 0)]))
    baseline.prepare(State(b"one", checksums={key: checksum(data) for key, data in batches.items()}), index)
    for path in tmp_path.glob(damaged):
        path.write_bytes(path.read_bytes()[:-1] + b"!")

    reader = Baseline(*folders).reader(b"one")
    assert (reader and reader.pieces(2, 9)) == expected
    assert Baseline(*folders).reader(b"another") is None


def test_pieces_are_views_of_their_batch_and_a_whole_range_is_a_copy(tmp_path):
    (tmp_path / "a").write_bytes(data := b"abcdefgh")
    reader = ShareReader(tmp_path, {"a": checksum(data)}, ExtentIndex(["a"], np.array([(0, 4, 0, 4), (4, 4, 0, 0)])))
    (_, first), (_, second) = reader.pieces(2, 4)
    assert first.obj is second.obj
    reader.read(2, 4)[:] = 0
    assert (bytes(reader.read(2, 4)), reader.read(6, 4), len(reader.read(0, 0))) == (b"ghab", None, 0)


def test_a_small_piece_does_not_keep_its_batch_in_memory(tmp_path):
    (tmp_path / "a").write_bytes(data := b"ab" + bytes(4096))
    reader = ShareReader(tmp_path, {"a": checksum(data)}, ExtentIndex(["a"], np.array([(0, 2, 0, 0)])))
    assert [piece.obj for _, piece in reader.pieces(0, 2)] == [b"ab"]


@pytest.mark.parametrize("fault", ["gap", "flip"])
@pytest.mark.parametrize("at", [0, 5000, BLOCK_BYTES - 1, BLOCK_BYTES, 2 * BLOCK_BYTES + 99])
def test_joined_hashes_name_the_block_with_a_wrong_or_missing_byte(fault, at):
    data = np.frombuffer(np.random.default_rng(0).bytes(2 * BLOCK_BYTES + 100), np.uint8).copy()
    digests = b"".join(digest(data[start:][:BLOCK_BYTES].tobytes()) for start in range(0, len(data), BLOCK_BYTES))
    hasher, after = BlockHasher([len(data)]), at + (fault == "gap")
    data[at] ^= 1
    parts = [hasher.hash(data, [(0, start, start, end - start)]) for start, end in ((0, at), (after, len(data)))]
    assert hasher.wrong_blocks(parts, digests) == [at // BLOCK_BYTES]
    assert hasher.wrong_blocks([], digests) == [0, 1, 2]


@pytest.mark.parametrize(("is_tmpfs", "free_bytes", "copies"), [(False, 0, 3), (True, 1 << 40, 3), (True, 0, 1)])
def test_a_draft_takes_no_memory_that_the_trainer_needs(tmp_path, monkeypatch, is_tmpfs, free_bytes, copies):
    monkeypatch.setattr(Files, "is_in_memory", lambda *_: is_tmpfs)
    monkeypatch.setattr(parent_draft, "free_memory_bytes", lambda: free_bytes)
    layout, baseline, data = BatchLayout(LAYOUT), Baseline(tmp_path / "state", tmp_path / "data"), np.ones(64, np.uint8)
    (batch,), places = layout.place_all([[(0, 0, 64)]]), parent_draft.ParentPlaces(layout.layout, layout.layout)
    baseline.rewind(b"")
    baseline.store(batch.key, data)
    draft = parent_draft.ParentDraft(baseline, None, places, [batch], 1)
    draft.keep_weights(batch, data)
    draft.keep(parent_draft.Window(places, [batch]), is_verified=True)
    assert len(list(tmp_path.rglob(batch.key))) == copies
