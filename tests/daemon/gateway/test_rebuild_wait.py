"""While a host that rebuilds on demand makes a version's files, the engine is left alone and the status says why."""

import asyncio

import msgspec
import pytest
from support.timing import PATIENCE_S

from patchswarm import AsyncClient, Client
from patchswarm.daemon.client.calls import ApiCall
from patchswarm.daemon.gateway.update.group_lease import Group
from patchswarm.daemon.ipc.errors import ConnectionLostError


async def test_an_engine_without_the_plugin_serves_its_version_until_the_next_is_rebuilt(open_gateway, node, sglang):
    node.rebuilt = asyncio.Event()
    await node.commit(1)
    gateway = await open_gateway(sglang)
    status = await gateway.until(lambda status: status.awaits_files)
    assert "the files are being rebuilt" in status.reasons
    node.rebuilt.set()
    assert (await gateway.at(1)).moves[-1].files_reason == "the engine holds no known version"

    node.rebuilt.clear()
    await node.commit(2)
    status = await gateway.until(lambda status: status.awaits_files)
    assert (status.ready, "plugin" in status.files_reason) == (True, True)
    assert (await gateway.generate()).json()["meta_info"]["weight_version_end"] == 1
    assert sglang.count("/pause_generation") == 1
    node.rebuilt.set()
    assert (await gateway.at(2)).moves[-1].files_reason == status.files_reason
    await node.until(lambda: not node.open_leases)


@pytest.mark.parametrize("reader", ["gateway", "asyncio", "blocking"])
@pytest.mark.parametrize("on_demand", [True, False])
async def test_only_a_rebuild_on_demand_may_outlast_the_clients_time_limit(local, monkeypatch, reader, on_demand):
    node, socket = local
    node.rebuilt = asyncio.Event()
    await node.commit(1)
    looks, status = asyncio.Queue(), node.status
    version = status("qwen").current

    def looked_at(stream):
        looks.put_nowait(stream)
        return status(stream) if on_demand else msgspec.structs.replace(status(stream), files=None)

    def block():
        with Client(socket, timeout_s=0.02).lease("qwen") as lease:
            return lease.version

    async def hold():
        if reader == "blocking":
            return await asyncio.to_thread(block)
        async with (
            AsyncClient(socket, timeout_s=0.02) as client,
            Group(client) as group,
            group.holding(version) if reader == "gateway" else client.lease("qwen") as lease,
        ):
            return lease.version

    monkeypatch.setattr(node, "status", looked_at)
    monkeypatch.setattr(ApiCall, "timeout_s", lambda ask, usual_s: usual_s if ask.rebuilds else 20.0)
    holding = asyncio.create_task(hold())
    try:
        async with asyncio.timeout(PATIENCE_S):
            if not on_demand:
                with pytest.raises(ConnectionLostError, match="did not answer"):
                    await holding
                return
            for _ in range(3):
                await looks.get()
    finally:
        node.rebuilt.set()
    assert (await holding, node.log.count("rebuilding qwen 1")) == (1, 1)
