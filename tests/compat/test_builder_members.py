"""`VersionBuilder.applying` names the patch that was applied last, or the one that failed."""

import pytest
from daemon.single import STREAM, Pair, head_of, member_of

from patchswarm.daemon.node.replica.building.builder import VersionBuilder
from patchswarm.protocol.errors import BaseMismatchError
from patchswarm.protocol.wire.manifest import Route
from patchswarm.storage.checkpoint.base import BaseSource
from patchswarm.storage.files import Files


@pytest.mark.extended
@pytest.mark.parametrize("in_one_pass", [False, True])
async def test_a_builder_names_the_last_patch_or_the_one_that_did_not_fit(root, monkeypatch, in_one_pass):
    monkeypatch.setattr(VersionBuilder, "_is_cached", lambda *_: not in_one_pass)
    async with head_of(root) as head, member_of(head, root) as host:
        pair = Pair(head, host, root)
        for _ in range(3):
            await pair.publish()
        slot, replica = await host.committed(STREAM, 3), host.node.replicas[STREAM]
        steps = [each for each in host.driver.swarm.gossip.routes(STREAM) if each.kind is Route.STEP and each.source]
        steps.sort(key=lambda each: each.order)
        right, wrong = (BaseSource(root / f"trainer/{n}", slot.layout, steps[0].source, Files()) for n in (1, 3))
        async with replica.exclusive():
            replica.slots.inventory.drop(slot)
            replica.builder._build(steps, right).abort()
            assert replica.builder.applying is steps[1]
            with pytest.raises(BaseMismatchError):
                replica.builder._build(steps, wrong)
            assert replica.builder.applying is steps[0]
        right.close()
        wrong.close()
