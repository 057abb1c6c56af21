"""`serve` of this release and of the last follows a current daemon through steps that rearrange the files."""

import contextlib
import copy
import json

import pytest

pytest.importorskip("torch")

import torch
import xxhash
from daemon.conftest import WAIT_S, Fleet
from local_fleet import Node
from local_fleet.served_host import Served
from safetensors.torch import save_file
from support.released import FOURTH, released_command


def write_step(folder, version):
    """Write a checkpoint, and return the token that an engine gives for it."""
    tensors = {name: torch.randn(64, 64, generator=torch.manual_seed(ord(name))).bfloat16() for name in "abc"}
    for tensor in tensors.values():
        tensor.view(torch.int16).view(-1)[5::61] += version
    places = {name: f"part{(at + version) % (2 + version % 2)}.safetensors" for at, name in enumerate(tensors)}
    folder.mkdir()
    for file in set(places.values()):
        save_file({name: tensors[name] for name in tensors if places[name] == file}, folder / file)
    side = {"config": {}, "metrics": [0.5] * version, "model.safetensors.index": {"weight_map": places}}
    for name, value in side.items():
        (folder / f"{name}.json").write_text(json.dumps(value))
    return xxhash.xxh3_64(torch.cat(list(tensors.values())).view(torch.uint8).numpy()).hexdigest()


@pytest.mark.slow
@pytest.mark.parametrize("release", [None, FOURTH])
def test_an_engine_takes_them_as_relative_deltas(root, release):
    with Fleet(root) as fleet, contextlib.ExitStack() as stack:
        head = fleet.add_head()
        host = fleet.nodes["host"] = Node(root, "host", "b")
        host.join(head.invite(), "--rebuild", "on-demand")
        host.start()
        user = copy.copy(host)
        user.program = released_command(release) if release else host.program
        served = Served(user, "qwen", "--no-delta-check")
        stack.callback(served.stop)
        for version in range(1, 5):
            token = write_step(root / str(version), version)
            head.client.publish(root / str(version), stream="qwen")
            assert host.client.wait("qwen", version, WAIT_S)
            assert served.answer(version) == (range(version, version + 1), token)
        assert (len(served.noted("start")), served.noted("reload"), served.noted("absolute")) == (1, [], [])
        assert host.client.status("qwen").files.version == 1
