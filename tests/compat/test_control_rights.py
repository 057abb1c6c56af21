"""The right to control generation, and the check of addresses, with programs of 636e4a4 in the fleet."""

import asyncio
import shutil

import pytest
from compat.mixed_fleet import CURRENT, add, switch, until_status
from daemon.gateway.drivers.contract_engine import write_weights
from daemon.gateway.drivers.contract_sglang import ContractSglang
from local_fleet import free_port
from support.released import FIRST, THIRD, released_command
from support.timing import until

from daemon.gateway import host
from patchswarm.daemon.gateway.access import Access

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(not shutil.which("haproxy"), reason="needs HAProxy"),
]


@pytest.mark.usefixtures("patient_peers")
async def test_a_released_router_has_the_right_on_the_head_and_elsewhere_only_with_a_grant(site, root):
    old, fleet = released_command(THIRD), site.fleet
    add(fleet, "head", old).start()
    rented, rollout, oldest = (
        add(fleet, "rented", old),
        add(fleet, "rollout", CURRENT),
        add(fleet, "oldest", released_command(FIRST)),
    )
    for node in (rented, rollout, oldest):
        node.start()
    write_weights(root / "v1", 1)
    fleet.publish(root / "v1", "qwen")
    engine, tunneled = await site.enter(ContractSglang()), Access(advertise="127.0.0.2")
    await site.enter(host.gateway(rollout.home / "patchswarm.sock", engine_url=engine.url, access=tunneled))
    ours, theirs = (
        site.start(old, "route", "--stream", "qwen", "--home", each.home)[0] for each in (fleet.head, rented)
    )
    await until_status(theirs, 200, "/generate", {"text": "hi"})
    assert b"patchswarm control grant" in (await until_status(theirs, 403)).body
    assert not engine.count("/abort_request")
    await until_status(ours, 200)

    await asyncio.to_thread(switch, fleet.head, CURRENT)
    name = rented.client.node().node
    await asyncio.to_thread(fleet.head.command, "control", "grant", name)
    await until_status(theirs, 200)
    write_weights(root / "v2", 2)
    await asyncio.to_thread(fleet.publish, root / "v2", "qwen")  # released nodes accept the head's longer record
    assert not any(peer.strikes for node in (rented, oldest) for peer in node.client.peers())
    await asyncio.to_thread(fleet.head.command, "control", "withdraw", name)
    await until_status(theirs, 403)


async def test_a_released_gateway_of_another_stream_is_dropped_from_a_killed_hosts_address(site, root):
    fleet, port = site.fleet, free_port()
    add(fleet, "head", CURRENT).start()
    dying, other = add(fleet, "dying", CURRENT), add(fleet, "other", released_command(THIRD))
    for node in (dying, other):
        node.start()
    for stream, weights in ("qwen", 1), ("llama", 7):
        write_weights(root / stream, weights)
        fleet.publish(root / stream, stream)
    first, second = await site.enter(ContractSglang()), await site.enter(ContractSglang())

    def gateway(node, stream, engine):
        line = ("gateway", "--home", node.home, "--stream", stream, "--engine", "sglang", "--engine-url", engine.url)
        return site.start(node.program, *line, port=port)

    _, service = gateway(dying, "qwen", first)
    router, routing = site.start(CURRENT, "route", "--stream", "qwen", "--home", fleet.head.home)

    async def is_dialed_directly():
        answer = await until_status(router, 200, "/generate", {"text": "hi"})
        return answer.headers["X-Patchswarm-Gateway"] == f"127.0.0.1:{port}"

    async def lists(count):
        return (await router.ask("/workers")).json()["workers"][0]["gateways"] == count

    async def has_noticed():
        assert (await router.generate()).status == 503
        return "another gateway answers at its address" in routing.log.read_text()

    await until(is_dialed_directly)
    await until(lambda: lists(1))  # HAProxy may serve it earlier, and the next wait would end before a check fails
    service._process.kill()
    dying.kill()
    await until(lambda: lists(0))
    stranger, _ = gateway(other, "llama", second)
    await until_status(stranger, 200, "/generate", {"text": "hi"})
    await until(has_noticed)
    assert len(second.generated) == 1
