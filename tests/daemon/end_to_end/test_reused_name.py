"""A deleted stream's name is used again before the nodes have forgotten their shares of it."""

from unittest import mock

import pytest
from support.daemons.homes import STREAM, Cluster
from support.streams import model
from support.timing import until

from patchswarm.daemon.node.sharded import trainer_node


@pytest.mark.extended
@pytest.mark.parametrize("loses_epoch", [False, True])
async def test_a_sharded_publish_follows_a_deletion_at_once(root, monkeypatch, loses_epoch):
    async with Cluster(root) as cluster:
        await cluster.join("trainer")
        await cluster.join("host")
        with monkeypatch.context() as untidy:  # the parts then stay pending, as when their version is recorded late
            untidy.setattr(trainer_node.TrainerNode, "_tidy", mock.AsyncMock())
            await cluster.publish_sharded(model(1, 0, elements=4000))
            await cluster.publish_sharded(old := model(1, 1, elements=4000))
            assert await cluster.served("host", 2) == old
            if loses_epoch:  # as by a power cut
                await cluster.stop("trainer")
                (cluster.homes["trainer"].root / "shares" / STREAM / "epoch").write_bytes(b"")
                await cluster.start("trainer")
            assert (await cluster.command("head", "stream", "delete", STREAM, "--yes")).exit_code == 0
            for name in cluster.nodes:
                await cluster.freed(name)
            version = (await cluster.publish_sharded(new := model(1, 2, elements=4000))).version
        assert await cluster.served("host", version) == new
        head = cluster.head.driver.swarm.gossip.head(STREAM)
        share = cluster.nodes["trainer"].node._trainer._baselines[STREAM]
        assert share.reader(head.attempt) is not None


async def test_a_node_outside_the_next_job_forgets_its_share_of_the_deleted_stream(root, monkeypatch):
    async with Cluster(root) as cluster:
        trainer = (await cluster.join("trainer")).node._trainer
        with monkeypatch.context() as untidy:
            untidy.setattr(trainer_node.TrainerNode, "_tidy", mock.AsyncMock())
            await cluster.publish_sharded(model(1, 0, elements=4000))
            assert (await cluster.command("head", "stream", "delete", STREAM, "--yes")).exit_code == 0
            for name in cluster.nodes:
                await cluster.freed(name)
            version = (await cluster.publish(new := model(1, 1, elements=4000))).version
            await until(lambda: cluster.nodes["trainer"].driver.swarm.gossip.head(STREAM))
            assert STREAM in trainer._baselines
        await until(lambda: STREAM not in trainer._baselines)
        assert await cluster.served("trainer", version) == new
