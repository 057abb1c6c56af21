"""The frozen objects of a head's state and of a pin are found, and open."""

import json

import pytest
from golden.protocol_examples import FOLDER, NODE
from support.streams import read_tree

from patchswarm.daemon.node.mirror.bucket import Bucket
from patchswarm.daemon.node.mirror.state.format import State, folder_of, open_state, path_of, unseal
from patchswarm.daemon.node.mirror.state.pin_list import PinList
from patchswarm.daemon.node.mirror.state.pin_objects import PinObjects, prefix_of
from patchswarm.storage.space import Space

HEAD, KEY = bytes(32), bytes(range(32))
STATE = State({"a.withdrawn": b""}, {"s.jobs": b"{}"}, {"vouches": b"v"}, (b"revoked",), ("host:7340",), (b"deleted",))
FILES = {"a.txt": b"first", "b.txt": b"second"}


@pytest.fixture
def frozen():
    objects = json.loads((FOLDER.parent / "head-state.json").read_text())
    return {path: bytes.fromhex(data) for path, data in objects.items()}


def test_a_frozen_state_opens(frozen):
    assert open_state(frozen[path_of(HEAD, (7, 26))], (7, 26), NODE) == STATE


async def test_a_frozen_pin_opens_with_the_node_key_alone(frozen, tmp_path):
    bucket, folder, prefix = Bucket(f"file://{tmp_path}"), folder_of(HEAD, "pins"), prefix_of(KEY)
    for path, data in frozen.items():
        await bucket.put(path, data)
    ((pin, key),) = PinList.decode(unseal(frozen[f"{folder}/{prefix}-key"], prefix, NODE)).keys
    assert (pin.stream, pin.epoch, pin.version) == ("s", 1, 2)
    assert (
        read_tree((await PinObjects(bucket, folder, pin, key).download(tmp_path / "copy", Space(), 1)).files) == FILES
    )
