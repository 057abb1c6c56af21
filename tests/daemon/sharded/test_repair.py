"""The only host of a sharded stream repairs a flipped bit, although the head has no copy."""

import random
from importlib.util import find_spec

import pytest
from daemon.conftest import WAIT_S, Fleet
from local_fleet import Node
from served_host import until
from sharded_trainer import ShardedTrainer, flip_bit

pytestmark = [pytest.mark.extended, pytest.mark.skipif(not find_spec("torch"), reason="needs torch")]


@pytest.mark.timeout(400)
def test_old_files_are_repaired_in_place_and_the_doubt_names_one_tensor(root):
    def add(name, *joining):
        node = fleet.nodes[name] = Node(root, name, head.site)
        node.join(*joining)
        node.start()
        return node

    def step():
        assert host.client.wait("qwen", trainer.step().version, WAIT_S)

    with Fleet(root) as fleet, ShardedTrainer(root / "trainer", "qwen", 10, seed=1) as trainer:
        head = fleet.add_head()
        host, token = add("host", head.invite(), "--rebuild", "on-demand"), head.invite("--publish", "qwen")
        trainer.start([add(name, token) for name in "ab"])
        step()
        assert trainer.is_on(host)
        step()
        step()
        flip_bit(host, "qwen", random.Random(1))
        until(lambda: [each.left for each in host.client.verify("qwen", repair=True)] == [0], "it is repaired")
        assert [path.name for path in (host.home / "slots/qwen").glob("v*")] == ["v1"]
        assert [(len(each.tensors), each.files) for each in host.client.status("qwen").doubts] == [(1, ())]
        step()
        assert trainer.is_on(host)
