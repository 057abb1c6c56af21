"""An engine whose host was cut off catches up by deltas."""

import pytest

torch = pytest.importorskip("torch")

# ruff: noqa: E402
from daemon.engines.sharded_model import checkpoint
from daemon.gateway.plugin_host import PluginHost
from msgspec.structs import replace
from support.timing import until

from daemon.gateway import host
from patchswarm.daemon.config.schema import Stream
from patchswarm.protocol.wire.manifest import Route
from patchswarm.storage.slots import change_log

LAST = 14


def weights(version):
    """Each step moves the same elements, so a cumulative patch is far smaller than its steps."""
    tensors = checkpoint(1)
    tensors["embed"].view(torch.int16).view(-1)[5::61] += version
    return tensors


@pytest.mark.extended
@pytest.mark.parametrize("rebuild", ["each_step", "on_demand"])
async def test_neither_a_shortcut_nor_a_full_change_log_causes_a_reload(root, vllm, monkeypatch, rebuild):
    monkeypatch.setattr(change_log, "MIN_BUDGET_BYTES", 1500)
    monkeypatch.setattr(change_log, "_MODEL_SHARE", 1 << 30)
    async with PluginHost.running(root, vllm, rebuild=rebuild, slots=1) as fleet:
        head, member = fleet.head, fleet.member
        head.node.config = replace(head.config, stream={host.STREAM: Stream(anchor_every=LAST - 1)})
        fleet.weights = weights
        await fleet.commit(1)
        await fleet.start()
        await fleet.serving(1)
        await fleet.step(2)
        with monkeypatch.context() as outage:
            outage.setattr(member.driver.swarm, "_maintain_connections", lambda _: None)
            for peer in list(member.driver.peers.by_number.values()):
                peer.close()
            for version in range(3, LAST + 1):
                await fleet.publish(version)
            await until(lambda: any(each.kind is Route.SKIP for each in head.driver.view.complete(host.STREAM)))
        await fleet.serving(LAST)
        moves = fleet.gateway.status.moves
        assert {move.method for move in moves if move.version > 1} == {"delta"}
        assert rebuild == "on_demand" or len(moves) > 3, "the chain was built in portions"
