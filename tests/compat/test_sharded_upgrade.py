"""A sharded stream that a release began goes on while its trainer nodes, hosts and library are upgraded."""

import contextlib
import shutil
import sys
from importlib.util import find_spec

import pytest
from compat.mixed_fleet import CURRENT, add, check, checkpoints, switch
from support.logs import said
from support.ranks.plain_job import job
from support.released import FIFTH, FOURTH, SECOND, SIXTH, THIRD, released_command, released_python
from support.timing import MS, wait_until

from patchswarm.daemon.config.home import Home
from patchswarm.daemon.config.schema import Config

pytestmark = [
    pytest.mark.preload("torch.distributed.fsdp"),
    pytest.mark.extended,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not find_spec("torch"), reason="needs torch"),
]


@pytest.mark.parametrize("release", [SECOND, pytest.param(THIRD, marks=pytest.mark.slow), FOURTH, FIFTH, SIXTH])
@pytest.mark.parametrize("order", [("trainer", "head"), pytest.param(("head", "trainer"), marks=pytest.mark.slow)])
def test_a_sharded_stream_keeps_its_small_patches_throughout_a_rolling_upgrade(fleet, root, tmp_path, order, release):
    released, steps = released_command(release), checkpoints(tmp_path)
    (root / "mirror").mkdir()
    mirror = {"url": f"file://{root}/mirror", "poll_s": 200 * MS}
    for name, program in {"head": released, "trainer": released, "old": released, "new": CURRENT}.items():
        add(fleet, name, program, mirror=mirror).start()
    head, trainer, *hosts = fleet.nodes.values()
    sockets = [node.home / "patchswarm.sock" for node in (head, trainer)]

    def step(publish):
        version, share = publish(folder := next(steps))
        assert version == 1 or share < 0.1
        for host in hosts:
            check(host, version, folder)
        return version, folder

    with job(released_python(release), sockets, "qwen") as publish:
        step(publish)
        step(publish)
        assert [node.client.status("qwen").state for node in (head, trainer)] == ["seeding"] * 2
        for name in order:
            switch(fleet.nodes[name], CURRENT)
            step(publish)
    with job((sys.executable, "-P"), sockets, "qwen") as publish:
        version, folder = step(publish)
    assert version == 5

    wait_until(lambda: any(each["version"] == 5 for each in said(head, "mirrored")))
    late = add(fleet, "late", CURRENT, mirror=mirror)
    for node in fleet.running():
        node.stop()
    late.start()
    check(late, version, folder)


@pytest.mark.slow
def test_a_share_is_made_again_beside_a_released_node_and_under_a_released_library(fleet, tmp_path):
    released, steps = released_command(FOURTH), checkpoints(tmp_path)
    for name, program in {"head": CURRENT, "trainer": released, "host": released}.items():
        add(fleet, name, program).start()
    head, trainer, host = fleet.nodes.values()
    batches = Config.load(Home(head.home)).storage.slot_dir / ".shares/qwen"
    sockets = [node.home / "patchswarm.sock" for node in (head, trainer)]

    def step(publish):
        version, share = publish(folder := next(steps))
        check(host, version, folder)
        return share

    with job((sys.executable, "-P"), sockets, "qwen") as publish:
        step(publish)
        shutil.rmtree(batches)
        assert step(publish) < 0.1
    for path in batches.iterdir():
        with contextlib.suppress(FileNotFoundError), path.open("r+b") as file:  # the commit may still clean up
            file.write(b"x")
    with job(released_python(FOURTH), sockets, "qwen") as publish:
        assert step(publish) < 0.1
