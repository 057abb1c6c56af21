"""A head that only seeds frees its old copy unless a version needs it."""

import asyncio
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from support.protocol.swarm_world import World

from patchswarm.daemon.node.net.view import View
from patchswarm.daemon.node.sharded.trainer_node import TrainerNode


@pytest.mark.extended
@pytest.mark.parametrize(("has_chunks", "key"), [(True, b"key"), (False, b"key"), (False, None)])
async def test_the_heads_copy_is_freed_only_if_patches_can_replace_it(has_chunks, key):
    world = World()
    head, host = world.fleet(a=1)
    first, second = (world.publish(head, chunks=1) for _ in range(2))
    world.until(lambda: host.has(second))
    host.stop()
    head.stop()
    if not has_chunks:
        head.store.clear()
    head.record_fields = {"heads": (), "seeding": ("qwen",)}
    head.start()

    replica = MagicMock(stream="qwen", building_lock=asyncio.Lock())
    replica.slots.slots.return_value = [Mock(manifest=first.digest)]
    driver = Mock(view=View(head.swarm), node=head.node, identity=Mock(publisher_key=key))
    node = Mock(_driver=driver, _gossip=head.swarm.gossip, _make_way=AsyncMock(return_value=False))
    await TrainerNode._drop_old_slots(node, replica)
    assert replica.slots.inventory.drop.called == (has_chunks or key is None)
