"""A host without weights passes its readiness probe only while there are none to load."""

from unittest.mock import AsyncMock

from support.streams import model, write_tree
from support.timing import until

from patchswarm import AsyncClient
from patchswarm.daemon.gateway.status import is_unpublished


async def test_a_peers_version_counts_before_its_records_arrive(head, member, root, monkeypatch):
    swarm = member.driver.swarm
    async with AsyncClient(member.config.local.socket) as client:
        await until(lambda: list(swarm.connected()))
        assert await is_unpublished(client, "qwen")
        before = await client.cluster_streams()
        await head.publish("qwen", write_tree(root / "v1", model(1)))
        await until(lambda: swarm.gossip.nodes[head.driver.node].all_heads)
        assert not await is_unpublished(client, "qwen")
        monkeypatch.setattr(client, "cluster_streams", AsyncMock(return_value=before))
        assert not await is_unpublished(client, "qwen")
        assert await is_unpublished(client, "other")
