"""A single slot stays one copy, whatever the update, and can always go back."""

import numpy as np
import pytest
from support.streams import Stream, manifest_of, model

from patchswarm.daemon.compat.slots import difference
from patchswarm.storage.files import Files
from patchswarm.storage.slots.disk import undo
from patchswarm.storage.slots.disk.journal import Touched

SHARD = "model-00001.safetensors"
UPDATES = {
    "sparse": (1, model(1, 1, share=0.01)),
    "dense": (1, model(2)),
    "side files": (1, {**model(1, 1), "config.json": b"{}", "new/file": b"new"}),
    "folder to file": (1, {path.partition("/")[0]: data for path, data in model(1, 1).items()}),
    "snapshot": (None, {**model(2), "config.json": b"{}", "tokenizer/vocab.txt": bytes(4)}),
}


class Tight(Files):
    free = 2**40

    def free_bytes(self, path):
        return self.free


@pytest.fixture
def stream(tmp_path, monkeypatch):
    monkeypatch.setattr(undo, "MIN_JOURNAL_BYTES", 0)
    made = Stream(tmp_path, count=1, files=Tight())
    made.slots.use_scratch(tmp_path / "home")
    made.add(1, model(1))
    made.files.free = made.commit(None, 1).layout.size // 10
    return made


@pytest.mark.parametrize("end", ["commit", "abort", "crash"])
@pytest.mark.parametrize("update", UPDATES)
def test_an_update_takes_at_most_a_tenth_of_a_copy(stream, update, end):
    parent, tree = UPDATES[update]
    size = stream.add(2, tree).layout.size
    building = stream.build(parent, 2)
    assert sum(path.stat().st_size for path in stream.slots.directory.rglob("*") if path.is_file()) < 1.1 * size
    if end == "commit":
        building.commit(1, 2, manifest_of(2), "", proven=True)
    elif end == "abort":
        building.abort()
    else:
        stream.reopen().use_scratch(stream.root / "home")
    assert stream.holds(stream.slots.current(), 2 if end == "commit" else 1)
    assert not list((stream.root / "home").glob(".undo*"))


def test_a_dense_update_that_renumbers_the_files_is_rolled_back_into_the_right_ones(stream):
    stream.add(2, {path: data for path, data in model(2).items() if path != "config.json"})
    stream.build(1, 2).abort()
    assert stream.holds(stream.slots.current(), 1)


@pytest.mark.extended
def test_a_slot_whose_overflow_journal_is_lost_is_not_served(stream):
    stream.add(2, model(2))
    stream.build(1, 2)
    (stream.root / "home" / ".undo-qwen").unlink()
    assert stream.reopen().slots() == []


def test_an_update_that_the_first_release_left_is_rolled_back(stream):
    slot = stream.slots.current()
    building = stream.slots.begin(slot.layout, slot)
    old, new = (np.frombuffer(model(1, steps)[SHARD], np.uint8) for steps in (0, 1))
    building.journal.append([Touched(SHARD, 0, len(old), difference(old, new))])
    (building.directory / SHARD).write_bytes(new)
    assert stream.holds(stream.reopen().current(), 1)


def test_an_undo_reader_gives_the_old_bytes_while_two_steps_overwrite_them(stream):
    for version in 2, 3:
        stream.add(version, model(1, version, share=0.3))
    slot = stream.slots.current()
    building = stream.slots.begin(slot.layout, slot)
    reader = undo.UndoReader(building.directory, Files())
    for version in 2, 3:
        for chunk in stream.chunks(version - 1, version):
            building.apply(chunk)
        for number, file in enumerate(slot.layout.files):
            now = (building.directory / file.path).read_bytes()
            assert now == stream.trees[version][file.path]
            assert reader.restore(number, 0, now) == stream.trees[1][file.path]
    building.abort()
