"""A fleet whose homes and mirror the released commit wrote keeps working while its nodes are upgraded one by one."""

import numpy as np
import pytest
from daemon.conftest import Fleet
from daemon.mirror.test_end_to_end import said, set_mirror
from daemon.single import until
from local_fleet import COMMAND, Node
from support.checkpoints import files_of, model, stepped, write
from support.released import released_command

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]
CURRENT = (str(COMMAND),)


def add(fleet, name, program, token=None):
    node = fleet.nodes[name] = Node(fleet.root, name, f"region/{name}")
    node.use(program)
    if name == "head":
        node.init()
    else:
        node.join(token or fleet.head.invite())
    return node


def checkpoints(folder):
    """Yield training steps; every second one also changes the layout."""
    tensors, random = model(), np.random.default_rng(0)
    for step in range(100):
        yield write(folder / str(step), tensors, shards=2, side={"notes.txt": b"x" * (1 + step // 2)})
        tensors = stepped(tensors, random)


def weight_inodes(node):
    with node.client.lease("qwen") as lease:
        return {path.name: path.stat().st_ino for path in lease.path.glob("*.safetensors")}


@pytest.mark.parametrize("order", [("a", "head", "b"), pytest.param(("head", "b", "a"), marks=pytest.mark.slow)])
def test_every_node_serves_every_version_throughout_a_rolling_upgrade(root, tmp_path, order):
    released, steps = released_command(), checkpoints(tmp_path)
    with Fleet(root) as fleet:
        for name in ("head", "a", "b"):
            add(fleet, name, released).start()
        old_token = fleet.head.invite()
        for _ in range(3):
            result = fleet.publish(latest := next(steps), "qwen")

        for name in order:
            node = fleet.nodes[name]
            identity, inodes = node.client.node().node, weight_inodes(node)
            node.stop()
            node.use(CURRENT)
            node.start()
            fleet.check(node, "qwen", result["version"], files_of(latest))
            assert (node.client.node().node, weight_inodes(node)) == (identity, inodes)
            node.command("verify", "--stream", "qwen")
            for _ in range(2):
                result = fleet.publish(latest := next(steps), "qwen")
                assert result["patch_bytes"] < result["full_bytes"] / 10

        for node in (add(fleet, "new", CURRENT, old_token), add(fleet, "old", released)):
            node.start()
            fleet.check(node, "qwen", result["version"], files_of(latest))
        assert fleet.publish(next(steps), "qwen")["version"] == 10
        assert not any(peer.strikes for node in fleet.running() for peer in node.client.peers())


async def test_a_mirror_that_the_release_wrote_is_read_without_any_peer(root, tmp_path):
    mirror, steps = tmp_path / "mirror", checkpoints(tmp_path)
    mirror.mkdir()
    with Fleet(root) as fleet:
        head = add(fleet, "head", released_command())
        set_mirror(head, f"file://{mirror}")
        head.start()
        fleet.publish(next(steps), "qwen")
        await until(lambda: said(head, "mirrored"))
        host = add(fleet, "host", CURRENT)  # it gets the mirror's key when it enrolls
        set_mirror(host, f"file://{mirror}")
        fleet.publish(latest := next(steps), "qwen")
        await until(lambda: said(head, "mirrored")[-1]["version"] == 2)
        head.stop()
        host.start()
        fleet.check(host, "qwen", 2, files_of(latest))
