"""Turns to restart in a fleet whose head runs the last release."""

import pytest
from compat.test_rolling_upgrade import CURRENT, add
from daemon.conftest import Fleet
from daemon.serve.test_turns import generated, serve_on
from support.released import THIRD, released_command

from patchswarm import AsyncClient

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]


async def test_an_old_daemon_carries_the_turns_and_its_own_engine_restarts_at_once(root):
    def publish(number):
        (folder := root / f"step-{number}").mkdir()
        (folder / "weights.txt").write_text(str(number))
        (folder / "config.json").write_text(f'{{"rope_theta": {number}}}')
        fleet.head.client.publish(folder, stream="qwen")

    with Fleet(root) as fleet:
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
                assert await generated(serve.session, serve.url, wait_s=200) == (2, 2)
            assert fleet.head.client.wait_fleet("qwen", 2, timeout_s=120).reached == 2
        assert [(peer.connected, peer.strikes) for peer in fleet.head.client.peers()] == [(True, 0)]
