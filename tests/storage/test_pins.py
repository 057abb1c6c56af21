"""A pin gives back exactly the version that was pinned, or says that it is damaged."""

import pytest
from support.streams import flip, manifest_of, model, read_tree, write_tree
from support.system.failing_paths import fail

from patchswarm.storage.checkpoint.reader import scan
from patchswarm.storage.errors import StorageError
from patchswarm.storage.pins import Checkout, PinStore, VersionId
from patchswarm.storage.verify import block_digests

TREE = model(1, elements=100)
DAMAGE = {
    "flipped bit": lambda folder: flip(folder / "files/model-00002.safetensors", -1),
    "longer file": lambda folder: (folder / "files/config.json").write_bytes(TREE["config.json"] + b" "),
    "missing file": lambda folder: (folder / "files/config.json").unlink(),
    "extra file": lambda folder: (folder / "files/tokenizer/extra").touch(),
    "short table": lambda folder: (folder / "digests").write_bytes((folder / "digests").read_bytes()[:-32]),
    "long table": lambda folder: (folder / "digests").write_bytes((folder / "digests").read_bytes() + bytes(32)),
    "torn layout": lambda folder: (folder / "layout").write_bytes(b""),
    "torn record": lambda folder: (folder / "pin.json").write_bytes(b"{"),
}


@pytest.fixture
def pins(tmp_path):
    return PinStore(tmp_path / "pins")


def pin(pins, stream="qwen", epoch=1, version=2):
    with scan(write_tree(pins.make_scratch() / "files", TREE)) as source:
        name = VersionId(stream, epoch, version, manifest_of(version), "", source.layout.size)
        pins.add(Checkout(name, source.directory, source.layout, block_digests(source, 1)))
    return name


def test_a_restart_keeps_the_pins_and_removes_the_unfinished_ones(pins, tmp_path):
    name, scratch = pin(pins), pins.make_scratch()
    again = PinStore(tmp_path / "pins")
    assert again.list("qwen") == [name]
    assert read_tree(again.open(name, 1).files) == TREE
    assert not scratch.exists()


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_damaged_pin_is_listed_and_can_be_removed_but_not_opened(pins, damage):
    DAMAGE[damage](pins.files_of(pin(pins)).parent)
    [name] = pins.list("qwen")
    with pytest.raises(StorageError, match="is damaged"):
        pins.open(name, 1)
    pins.remove(name)
    assert pins.list("qwen") == []


def test_a_removal_spares_other_epochs_and_other_streams(pins):
    names = [pin(pins), pin(pins, epoch=2), pin(pins, "other")]
    pins.remove(names[0])
    assert list(map(pins.has, names)) == [False, True, True]
    pins.remove_stream("qwen")
    assert list(map(pins.has, names)) == [False, False, True]


def test_pins_on_a_failing_disk_are_not_taken_for_absent(pins, tmp_path, monkeypatch):
    pin(pins)
    fail(monkeypatch, "scandir", tmp_path / "pins/qwen")
    with pytest.raises(OSError, match="Input/output"):
        pins.list("qwen")
