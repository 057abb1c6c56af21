"""Hosts of the releases follow a current trainer through its restarts, and through outages, joins and damage."""

import random
from importlib.util import find_spec

import pytest
from compat.mixed_fleet import CURRENT
from daemon.conftest import WAIT_S, Fleet
from local_fleet import Node
from local_fleet.polling import until
from support.released import FIFTH, FOURTH, RELEASES, SIXTH, released_command
from workloads.sharded_trainer import ShardedTrainer, flip_bit

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not find_spec("torch"), reason="needs torch"),
]
ON_DEMAND = ("--rebuild", "on-demand")


def test_hosts_of_every_release_follow_through_the_events_of_a_week(root):
    def add(program, site, *joining):
        name = f"node{len(fleet.nodes)}"
        node = fleet.nodes[name] = Node(root, name, site)
        node.use(program)
        node.join(*joining)
        node.start()
        return node

    def trainer_node():
        return add(CURRENT, head.site, token)

    def host(release=None):
        program = released_command(release) if release else CURRENT
        return add(program, "eu-west/b", head.invite(), *ON_DEMAND * (release in (None, FOURTH, FIFTH, SIXTH)))

    def follow(result, *others):
        assert result.version == 1 or result.patch_bytes < 0.02 * result.full_bytes
        for each in (*old, *others):
            assert each.client.wait("qwen", result.version, WAIT_S), each.program
            assert trainer.is_on(each), each.program

    def requeue(nodes):
        trainer.close()
        for node in set(trainer.nodes).difference(nodes):
            node.kill()
        trainer.start(nodes)

    with Fleet(root) as fleet, ShardedTrainer(root / "trainer", "qwen", 10, seed=1) as trainer:
        head = fleet.add_head()
        token = head.invite("--publish", "qwen")
        old = [host(release) for release in RELEASES]
        requeue([trainer_node(), trainer_node()])
        follow(trainer.step())
        follow(trainer.step())
        head.command("backup", root / "head.tar.gz")

        requeue(trainer.nodes[::-1])
        follow(trainer.step())
        requeue([trainer_node() for _ in range(3)])
        trainer.rewind(2)
        follow(trainer.publish())
        trainer.log_metrics()
        trainer.files = 3
        follow(trainer.step())
        follow(trainer.step())
        follow(trainer.roll_back(head, 5))

        head.kill()
        head.home.rename(root / "lost")
        head.command("restore", root / "head.tar.gz")
        head.start()
        requeue(trainer.nodes[:2])
        follow(trainer.step(), new := host())

        # The current host's files fall behind, and only released neighbours can help to repair them.
        follow(trainer.step())
        flip_bit(new, "qwen", random.Random(1))
        until(lambda: [each.left for each in new.client.verify("qwen", repair=True)] == [0], "it is repaired")
        follow(trainer.step(), new)

        # The releases miss more steps than they retain. Meanwhile, others join beside the current host's old files.
        for each in old:
            each.stop()
        for _ in range(18):
            trainer.step()
        for release in (RELEASES[0], FOURTH):
            late = host(release)
            assert late.client.wait("qwen", trainer.version, WAIT_S), release
            assert trainer.is_on(late), release
            late.stop()
        for each in old:
            each.start()
        follow(trainer.step(), new)
