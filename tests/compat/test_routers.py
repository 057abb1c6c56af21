"""Released daemons tolerate what routers add to gossip, and released and current programs share a host."""

import asyncio
from functools import partial

import pytest
from compat.mixed_fleet import CURRENT, add
from daemon.gateway.drivers.contract_engine import write_weights
from daemon.gateway.drivers.contract_vllm import ContractVllm
from support.released import FIRST, SECOND, released_command
from support.timing import PATIENCE_S, until

from daemon.gateway import host
from patchswarm.daemon.client.aio_client import AsyncClient
from patchswarm.daemon.ipc.fleet import RouterRegistration

pytestmark = pytest.mark.slow


@pytest.mark.timeout(600)
@pytest.mark.usefixtures("patient_peers")
async def test_released_daemons_accept_a_routers_record_and_report_and_a_current_gateway(fleet, root):
    async def is_reported(version):
        """The head's report of this version carries its router."""
        await head._register_router("r", RouterRegistration(stream="qwen", reached=[f"{version:x}" * 16]))
        listed = [each for each in (await observer.fleet("qwen")).hosts if each.role == "publisher"]
        return [(each.source, each.committed) for each in listed] == [("report", version)]

    add(fleet, "head", CURRENT).start()
    first, second = (add(fleet, name, released_command(name)) for name in (FIRST, SECOND))
    first.start()
    second.start()
    async with (
        AsyncClient(fleet.head.home / "patchswarm.sock") as head,
        AsyncClient(second.home / "patchswarm.sock") as observer,
        ContractVllm() as engine,
        host.gateway(second.home / "patchswarm.sock", engine="vllm", engine_url=engine.url),
    ):
        for version in (1, 2):
            write_weights(root / f"v{version}", version)
            await asyncio.to_thread(fleet.publish, root / f"v{version}", "qwen")
            await observer.wait_fleet("qwen", version, hosts=1, timeout_s=PATIENCE_S)
            await until(partial(is_reported, version))
    for node in (first, second):
        assert not any(peer.strikes for peer in node.client.peers())
        await until(lambda node=node: {peer.connected for peer in node.client.peers()} == {True})
