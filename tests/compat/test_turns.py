"""Turns to restart and to reload in a fleet whose head runs the last release."""

import pytest
from compat.mixed_fleet import CURRENT, add
from daemon.serve.hosts import outcome, serve_on
from support.released import FOURTH, THIRD, released_command
from support.timing import PATIENCE_S, until

from daemon.gateway import reloads
from patchswarm import AsyncClient

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.usefixtures("patient_peers")
async def test_an_old_daemon_carries_the_turns_and_its_own_engine_restarts_at_once(fleet, root):
    def publish(number):
        (folder := root / f"step-{number}").mkdir()
        (folder / "weights.txt").write_text(str(number))
        (folder / "config.json").write_text(f'{{"rope_theta": {number}}}')
        fleet.head.client.publish(folder, stream="qwen")

    add(fleet, "head", released_command(THIRD)).start()
    (new := add(fleet, "new", CURRENT)).start()
    publish(1)
    async with (
        serve_on(fleet.head.home / "patchswarm.sock", root) as beside_old,
        serve_on(new.home / "patchswarm.sock", root) as beside_new,
        AsyncClient(new.home / "patchswarm.sock") as client,
    ):
        for serve in (beside_old, beside_new):
            await serve.serving(1)
        (root / "hold").touch()
        publish(2)
        for serve in (beside_old, beside_new):
            await serve.until(lambda serve=serve: "starting vllm on version 2" in serve.log)
        ((turn,),) = (await client._turns("qwen")).nodes.values()
        assert turn.phase == "restarting"
        (root / "hold").unlink()
        for serve in (beside_old, beside_new):
            assert await outcome(serve.session, serve.url, wait_s=200) == (2, 2)
        assert fleet.head.client.wait_fleet("qwen", 2, timeout_s=PATIENCE_S).reached == 2
    assert [(peer.connected, peer.strikes) for peer in fleet.head.client.peers()] == [(True, 0)]


@pytest.mark.usefixtures("patient_peers")
async def test_an_old_head_carries_the_turns_to_reload_and_its_barrier_ends_the_wait(fleet, root):
    async def all_run():
        return [each.phase for (each,) in (await client._turns("qwen")).nodes.values()] == ["running"] * 3

    add(fleet, "head", released_command(FOURTH)).start()
    for name in "ab":
        add(fleet, name, CURRENT).start()
    head, a, b = (fleet.nodes[name].home / "patchswarm.sock" for name in ("head", "a", "b"))
    async with AsyncClient(head) as client, AsyncClient(b) as busy:
        await reloads.publish(client, root, 1)
        async with reloads.slow_host(head) as beside_old, reloads.slow_host(a) as beside_new:
            await reloads.occupy(busy, beside_new)
            await reloads.publish(client, root, 2)
            await beside_old.at(2)
            await beside_new.until(lambda status: status.note == reloads.WAITS.format(2))
            await until(all_run)
            assert (await client.wait_fleet("qwen", 2, hosts=2)).reached == 2
    assert [(peer.connected, peer.strikes) for peer in fleet.head.client.peers()] == [(True, 0)] * 2
