"""A host whose base is only in part the published one downloads only what it lacks."""

import os
import shutil
import signal

import numpy as np
import pytest
from daemon.node.sharded.members import total
from support.checkpoints import files_of, model, stepped, write
from support.timing import wait_until

from patchswarm.protocol.wire.layout import BLOCK_BYTES

SIDE = {"README.md": b"# A model\n", ".gitattributes": b"*.safetensors filter=lfs\n"}


def start(fleet, name, stream, base):
    host = fleet.add(name, "eu-west/b", start=False)
    host.daemon += ("--base", f"{stream}={base}")
    host.start()
    return host


@pytest.mark.slow
@pytest.mark.parametrize("first", [("--base",), ()], ids=["published as a base", "published as a snapshot"])
def test_matching_blocks_are_reused_and_the_others_are_counted(own_fleet, stream, tmp_path, first):
    fleet, random, tensors = own_fleet, np.random.default_rng(3), model(width=512)
    side = SIDE | {"big.bin": random.bytes(4 * BLOCK_BYTES)}
    published = write(tmp_path / "1", tensors, side=side)
    fleet.publish(published, stream, *first)
    for number in range(2, 5):  # no slot holds the first version any more
        tensors = stepped(tensors, random)
        fleet.publish(latest := write(tmp_path / str(number), tensors, side=side), stream)

    base = tmp_path / "base"  # links, as in the Hugging Face cache
    base.mkdir()
    for path in published.iterdir():
        if path.name not in side:
            (base / path.name).symlink_to(path)
    host_file = shutil.copy(published / "big.bin", base / "renamed.bin")
    with host_file.open("r+b") as file:
        file.seek(BLOCK_BYTES + 1)
        file.write(b"damaged")
    before = files_of(base)

    host = start(fleet, "host", stream, base)
    fleet.check(host, stream, 4, files_of(latest))
    assert host.client.status(stream).proven
    weights = sum(path.stat().st_size for path in latest.glob("*.safetensors"))
    assert BLOCK_BYTES < total(host, "received_bytes_total") < BLOCK_BYTES + weights / 5
    wait_until(lambda: total(fleet.head, "sent_bytes_total") >= total(host, "received_bytes_total"))
    assert files_of(base) == before
    os.kill(host.pid, signal.SIGHUP)
    wait_until(lambda: "reloaded" in host.log.read_text())

    fleet.publish(write(tmp_path / "5", stepped(tensors, random), side=side), stream)
    assert "after a restart" not in host.log.read_text(), "--base is no change of config.toml"
    if not first:
        other = start(fleet, "other", stream, write(tmp_path / "other", model(seed=1, width=512), side=SIDE))
        fleet.check(other, stream, 5, files_of(tmp_path / "5"))
        wait_until(lambda: "too little of it matches" in other.log.read_text())
