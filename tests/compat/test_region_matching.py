"""Hosts of the released commit derive the same region matching, and its streams continue with small patches."""

import pytest
from compat.mixed_fleet import CURRENT, add
from support.checkpoints import files_of
from support.released import released_command
from support.storage.weight_formats import write_gguf, write_one, write_ranks, write_torch

from patchswarm.daemon.ipc.errors import LoadInFullError

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
FORMATS = {"ranks": write_ranks, "gguf": write_gguf, "torch": write_torch}


def write_renamed(folder, step):
    return write_one(folder.with_name(f"{folder.name}-{step}"), step, f"step-{step}.npy")


def publish(fleet, folder, stream):
    result = fleet.head.client.publish(folder, stream=stream)
    for node in fleet.running():
        fleet.check(node, stream, result.version, files_of(folder))
    return result.patch_bytes / result.full_bytes


def test_a_released_host_applies_patches_between_keyed_layouts(fleet, tmp_path):
    add(fleet, "head", CURRENT).start()
    formats = FORMATS | {"renamed": write_renamed}
    for stream, write in formats.items():
        publish(fleet, write(tmp_path / stream, 0), stream)
    (old := add(fleet, "old", released_command())).start()
    for stream, write in formats.items():
        assert publish(fleet, write(tmp_path / stream, 1), stream) < 0.01
        with old.client.lease(stream):
            assert publish(fleet, write(tmp_path / stream, 2), stream) < 0.01
            with pytest.raises(LoadInFullError):
                old.client.delta(stream, 2, 3)
    assert '"level":"error"' not in old.log.read_text()

    publish(fleet, tmp_path / "ranks", "begun-later")
    assert {each.dtype for each in old.client.tensor_list("begun-later", 1).tensors} == {"F16"}


def test_streams_that_the_released_head_stored_continue_and_reach_new_hosts(fleet, tmp_path):
    (head := add(fleet, "head", released_command())).start()
    for stream, write in FORMATS.items():
        publish(fleet, write(tmp_path / stream, 0), stream)
        assert publish(fleet, write(tmp_path / stream, 1), stream) > 0.3
    head.stop()
    head.use(CURRENT)
    head.start()
    add(fleet, "new", CURRENT).start()
    for stream, write in FORMATS.items():
        assert publish(fleet, tmp_path / stream, stream) == 0
        publish(fleet, write(tmp_path / stream, 2), stream)  # the first change of layout switches the matching
        assert publish(fleet, write(tmp_path / stream, 3), stream) < 0.01
